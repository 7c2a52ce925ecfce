"""Mutual authentication of two members by CLUSTER_SECRET, and encryption of their frames. No I/O here.

    dialer   → hello(process, nonce, ephemeral key, own id, peer's id)
    acceptor → hello(process, nonce, ephemeral key, own id, peer's id), proof over both hellos
    dialer   → proof over the whole transcript

Proofs are HMACs under a key derived from the secret. The session keys, one per direction, are derived from an
X25519 exchange and the secret (HKDF-SHA256, RFC 5869). Frames use AES-256-GCM with a counter as the nonce
(RFC 5116). So a recorded connection cannot be replayed, nor decrypted by someone who learns the secret later,
and a reordered frame fails to decrypt.

Hellos have a fixed layout. No message is decoded until both proofs are verified.
"""

import hashlib
import hmac
import secrets
import struct

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

PROTOCOL_VERSION = 5
"""Incremented for each new kind of log entry. An older version would skip it, so different versions do not connect.

2: memberships. 3: `TasksComplete`. 4: `AffinityUpdate`. 5: `StampCorrect`, batches of version 2.
Increment `machine.versions.DATA_VERSION` with it.
"""
MAGIC = b"GAIAPEER"
FIXED = struct.Struct("<8sH16s16s32sBB")
THIS_PROCESS = secrets.token_bytes(16)
"""A random id that distinguishes a member that reconnects from a second process with the same node id."""
PROOF_BYTES = 32
NONCE = struct.Struct("<4xQ")
TAG_BYTES = 16
MIN_SECRET_CHARACTERS = 16
MAX_HELLO_BYTES = FIXED.size + 2 * 255 + PROOF_BYTES

WRONG_SECRET, WRONG_VERSION, NOT_A_PEER, BAD_FRAME, ID_IN_USE = (
    "wrong_secret",
    "wrong_version",
    "not_a_peer",
    "bad_frame",
    "id_in_use",
)


class Refused(Exception):
    """The peer is rejected. `reason` is one of the constants above, and names the counter to increment."""

    def __init__(self, reason: str, detail: str) -> None:
        super().__init__(f"{reason}: {detail}")
        self.reason, self.detail = reason, detail


def _derive(secret: bytes, salt: bytes | None, info: bytes, length: int) -> bytes:
    return HKDF(algorithm=hashes.SHA256(), length=length, salt=salt, info=info).derive(secret)


class Session:
    """The encryption state of a connection: a key and a frame counter for each direction."""

    def __init__(self, sending: bytes, receiving: bytes) -> None:
        self._sending, self._receiving = AESGCM(sending), AESGCM(receiving)
        self._sent = self._received = 0

    def seal(self, plain: bytes) -> bytes:
        """Encrypt the next outgoing frame."""
        sealed = self._sending.encrypt(NONCE.pack(self._sent), plain, None)
        self._sent += 1
        return sealed

    def open(self, sealed: bytes) -> bytes:
        """Decrypt the next incoming frame. Raises Refused if it was altered or is out of sequence."""
        try:
            plain = self._receiving.decrypt(NONCE.pack(self._received), sealed, None)
        except InvalidTag as error:
            raise Refused(BAD_FRAME, f"frame {self._received} was changed, repeated or left out") from error
        self._received += 1
        return plain


class Handshake:
    """One side of the handshake.

    Pass each incoming frame to `receive`, and send what it returns. On success, `session`, `peer` and
    `peer_process` are set. A dialer names the peer it expects in `dials`; an acceptor learns the peer from
    its hello.

    Anyone who holds the secret is accepted. Membership is checked by the log, which needs a connection to
    tell a removed member that it was removed.
    """

    def __init__(self, secret: str, node_id: str, dials: str = "") -> None:
        self._secret, self._node_id, self.peer = secret.encode(), node_id, dials
        self._dials = bool(dials)
        self._key = X25519PrivateKey.generate()
        self._transcript = b""
        self._theirs = self.peer_process = b""
        self._awaits_proof = False
        self.session: Session | None = None

    def hello(self) -> bytes:
        """Return the dialer's first frame."""
        self._transcript = self._hello()
        return self._transcript

    def receive(self, frame: bytes) -> bytes | None:
        """Process the peer's next frame, and return the reply, if any. Raises Refused."""
        if len(frame) > MAX_HELLO_BYTES:
            raise Refused(BAD_FRAME, f"{len(frame)} bytes are too many for a hello")
        if self._awaits_proof:
            self._finish_accepting(frame)
            return None
        return self._finish_dialing(frame) if self._dials else self._accept(frame)

    def _hello(self) -> bytes:
        me, whom = self._node_id.encode(), self.peer.encode()
        public = self._key.public_key().public_bytes_raw()
        nonce = secrets.token_bytes(16)
        fixed = FIXED.pack(MAGIC, PROTOCOL_VERSION, THIS_PROCESS, nonce, public, len(me), len(whom))
        return fixed + me + whom

    def _read_hello(self, hello: bytes) -> str:
        """Return the sender's id. Raises Refused unless it uses our version, addresses us and is another node."""
        if len(hello) < FIXED.size:
            raise Refused(BAD_FRAME, f"{len(hello)} bytes are too few for a hello")
        magic, version, self.peer_process, _, self._theirs, me_bytes, whom_bytes = FIXED.unpack_from(hello)
        if magic != MAGIC:
            raise Refused(BAD_FRAME, "it does not speak this protocol")
        if version != PROTOCOL_VERSION:
            raise Refused(WRONG_VERSION, f"it speaks version {version}, this member {PROTOCOL_VERSION}")
        names = hello[FIXED.size :]
        if len(names) != me_bytes + whom_bytes:
            raise Refused(BAD_FRAME, "the node ids in the hello do not match their declared lengths")
        try:
            who, whom = names[:me_bytes].decode(), names[me_bytes:].decode()
        except UnicodeDecodeError as error:
            raise Refused(BAD_FRAME, "the node ids in the hello are not UTF-8") from error
        if whom != self._node_id or who in ("", self._node_id) or (self._dials and who != self.peer):
            raise Refused(NOT_A_PEER, f"{who!r} greets {whom!r}; this is {self._node_id!r}")
        return who

    def _accept(self, hello: bytes) -> bytes:
        self.peer = self._read_hello(hello)
        mine = self._hello()
        proof = self._proof(b"acceptor", hello + mine)
        self._transcript = hello + mine + proof
        self._awaits_proof = True
        return mine + proof

    def _finish_dialing(self, frame: bytes) -> bytes:
        hello, proof = frame[:-PROOF_BYTES], frame[-PROOF_BYTES:]
        self._read_hello(hello)
        self._check(proof, b"acceptor", self._transcript + hello)
        self._transcript += frame
        self.session = self._make_session()
        return self._proof(b"dialer", self._transcript)

    def _finish_accepting(self, proof: bytes) -> None:
        self._check(proof, b"dialer", self._transcript)
        self.session = self._make_session()

    def _proof(self, side: bytes, transcript: bytes) -> bytes:
        key = _derive(self._secret, None, b"gaia peers 1 proof", 32)
        return hmac.digest(key, side + transcript, hashlib.sha256)

    def _check(self, proof: bytes, side: bytes, transcript: bytes) -> None:
        if not hmac.compare_digest(proof, self._proof(side, transcript)):
            raise Refused(WRONG_SECRET, f"{self.peer} does not hold this cluster's CLUSTER_SECRET")

    def _make_session(self) -> Session:
        try:
            shared = self._key.exchange(X25519PublicKey.from_public_bytes(self._theirs))
        except ValueError as error:
            raise Refused(BAD_FRAME, "its ephemeral key is invalid") from error
        salt = hashlib.sha256(self._transcript).digest()
        keys = _derive(shared + self._secret, salt, b"gaia peers 1 session", 64)
        dialing, accepting = keys[:32], keys[32:]
        return Session(dialing, accepting) if self._dials else Session(accepting, dialing)
