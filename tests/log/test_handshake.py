"""The peer handshake: both sides prove that they know the secret, and frames cannot be replayed."""

import struct

import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from hypothesis import given
from hypothesis import strategies as st

from coordination.log import handshake
from coordination.log.handshake import FIXED, Handshake, Refused, Session

SECRET = "a secret that all members share"


def shake(dialer: Handshake, acceptor: Handshake) -> list[bytes]:
    """Run a successful handshake and return its three frames."""
    hello = dialer.hello()
    answer = acceptor.receive(hello)
    assert answer is not None
    proof = dialer.receive(answer)
    assert proof is not None
    assert acceptor.receive(proof) is None
    return [hello, answer, proof]


def pair() -> tuple[Session, Session]:
    dialer, acceptor = Handshake(SECRET, "n1", dials="n2"), Handshake(SECRET, "n2")
    shake(dialer, acceptor)
    assert dialer.session is not None
    assert acceptor.session is not None
    return dialer.session, acceptor.session


def test_handshake_identifies_both_peers_and_opens_a_two_way_session() -> None:
    dialer, acceptor = Handshake(SECRET, "n1", dials="n2"), Handshake(SECRET, "n2")

    shake(dialer, acceptor)

    assert (dialer.peer, acceptor.peer) == ("n2", "n1")
    assert acceptor.session.open(dialer.session.seal(b"there")) == b"there"
    assert dialer.session.open(acceptor.session.seal(b"back")) == b"back"


def test_dialer_refuses_an_acceptor_with_a_different_secret() -> None:
    dialer, acceptor = Handshake(SECRET, "n1", dials="n2"), Handshake("another secret of the same kind", "n2")

    with pytest.raises(Refused) as refused:
        dialer.receive(acceptor.receive(dialer.hello()))

    assert refused.value.reason == handshake.WRONG_SECRET
    assert dialer.session is None


def test_acceptor_refuses_a_dialer_with_an_invalid_proof() -> None:
    dialer, acceptor = Handshake(SECRET, "n1", dials="n2"), Handshake(SECRET, "n2")
    acceptor.receive(dialer.hello())

    with pytest.raises(Refused) as refused:
        acceptor.receive(bytes(32))

    assert refused.value.reason == handshake.WRONG_SECRET
    assert acceptor.session is None


def test_replayed_handshake_is_refused() -> None:
    recorded = shake(Handshake(SECRET, "n1", dials="n2"), Handshake(SECRET, "n2"))
    acceptor = Handshake(SECRET, "n2")
    acceptor.receive(recorded[0])

    with pytest.raises(Refused) as refused:
        acceptor.receive(recorded[2])

    assert refused.value.reason == handshake.WRONG_SECRET


def test_hello_reflected_to_its_sender_is_refused() -> None:
    dialer = Handshake(SECRET, "n1", dials="n2")
    hello = dialer.hello()

    with pytest.raises(Refused):
        dialer.receive(hello + bytes(32))


@pytest.mark.parametrize(("who", "whom"), [("n2", "n2"), ("", "n2"), ("n1", "n3")])
def test_hello_with_an_empty_or_own_sender_id_or_wrong_recipient_is_refused(who: str, whom: str) -> None:
    dialer = Handshake(SECRET, who, dials=whom)

    with pytest.raises(Refused) as refused:
        Handshake(SECRET, "n2").receive(dialer.hello())

    assert refused.value.reason == handshake.NOT_A_PEER


def test_dialer_refuses_a_response_from_a_node_it_did_not_dial() -> None:
    dialer, other = Handshake(SECRET, "n1", dials="n2"), Handshake(SECRET, "n3", dials="n1")
    dialer.hello()

    with pytest.raises(Refused) as refused:
        dialer.receive(other.hello() + bytes(32))

    assert refused.value.reason == handshake.NOT_A_PEER


def test_protocol_version_mismatch_is_refused_naming_both_versions() -> None:
    hello = bytearray(Handshake(SECRET, "n1", dials="n2").hello())
    struct.pack_into("<H", hello, 8, 0)

    with pytest.raises(Refused, match=f"version 0, this member {handshake.PROTOCOL_VERSION}") as refused:
        Handshake(SECRET, "n2").receive(bytes(hello))

    assert refused.value.reason == handshake.WRONG_VERSION


@pytest.mark.parametrize("at", range(0, FIXED.size + 4, 3))
def test_tampered_hello_never_yields_a_session(at: int) -> None:
    dialer, acceptor = Handshake(SECRET, "n1", dials="n2"), Handshake(SECRET, "n2")
    hello = bytearray(dialer.hello())
    hello[at] ^= 1

    with pytest.raises(Refused):
        acceptor.receive(dialer.receive(acceptor.receive(bytes(hello))))


def test_hello_of_the_wrong_length_is_refused_as_a_bad_frame() -> None:
    """Anyone can send a hello, and any other exception would stop the member."""
    hello = Handshake(SECRET, "n1", dials="n2").hello()

    for wrong in [hello[:length] for length in range(len(hello))] + [hello + b"x"]:
        with pytest.raises(Refused, match=handshake.BAD_FRAME):
            Handshake(SECRET, "n2").receive(wrong)


def test_hello_whose_sender_id_is_not_utf_8_is_refused_as_a_bad_frame() -> None:
    """With replacement characters, the id would be too long for our reply, and that error would stop the member."""
    hello = Handshake(SECRET, "?" * 100, dials="n2").hello().replace(b"?" * 100, b"\xff" * 100)

    with pytest.raises(Refused, match=handshake.BAD_FRAME):
        Handshake(SECRET, "n2").receive(hello)


def node_ids(expected: bytes) -> st.SearchStrategy[bytes]:
    longest = st.sampled_from([b"x" * 255, b"\xff" * 255, "€".encode() * 85])
    return st.just(expected) | longest | st.text(max_size=63).map(str.encode) | st.binary(max_size=255)


@given(
    is_dialer=st.booleans(),
    key=st.just(bytes(32)) | st.binary(min_size=32, max_size=32),
    ids=st.tuples(node_ids(b"n1"), st.just(b"n2")) | st.tuples(node_ids(b"n1"), node_ids(b"n2")),
    proof=st.binary(min_size=32, max_size=32) | st.binary(max_size=handshake.MAX_HELLO_BYTES + 1),
)
def test_well_formed_hello_and_any_proof_without_the_secret_raise_only_refused(
    *, is_dialer: bool, key: bytes, ids: tuple[bytes, bytes], proof: bytes
) -> None:
    """Anyone can send these, and any other exception would stop the member."""
    fixed = FIXED.pack(handshake.MAGIC, handshake.PROTOCOL_VERSION, bytes(16), bytes(16), key, *map(len, ids))
    hello = fixed + b"".join(ids)
    ours = Handshake(SECRET, "n2", dials="n1" if is_dialer else "")
    if is_dialer:
        ours.hello()

    with pytest.raises(Refused):
        list(map(ours.receive, [hello + proof] if is_dialer else [hello, proof]))

    assert ours.session is None


def test_replayed_sealed_frame_is_refused() -> None:
    sender, receiver = pair()
    frame = sender.seal(b"once")
    receiver.open(frame)

    with pytest.raises(Refused) as refused:
        receiver.open(frame)

    assert refused.value.reason == handshake.BAD_FRAME


def test_frame_after_a_dropped_frame_is_refused() -> None:
    sender, receiver = pair()
    sender.seal(b"lost")

    with pytest.raises(Refused):
        receiver.open(sender.seal(b"next"))


def test_frame_reflected_to_its_sender_is_refused() -> None:
    sender, _ = pair()

    with pytest.raises(Refused):
        sender.open(sender.seal(b"mine"))


def test_frame_from_another_session_is_refused() -> None:
    first, _ = pair()
    _, second = pair()

    with pytest.raises(Refused):
        second.open(first.seal(b"elsewhere"))


def test_secret_and_recorded_handshake_cannot_decrypt_frames() -> None:
    listener, acceptor = Handshake(SECRET, "n1", dials="n2"), Handshake(SECRET, "n2")
    answer = acceptor.receive(listener.hello())
    listener._key = X25519PrivateKey.generate()  # the eavesdropper knows everything but the dialer's key
    acceptor.receive(listener.receive(answer))

    with pytest.raises(Refused):
        listener.session.open(acceptor.session.seal(b"recorded"))
