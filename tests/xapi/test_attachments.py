"""xAPI attachments and signed statements, which are sent and returned as multipart/mixed."""

import base64
import datetime as dt
import hashlib
import json
from contextlib import suppress
from typing import Any
from unittest.mock import Mock

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from cryptography.x509.oid import NameOID
from hypothesis import given
from hypothesis import strategies as st

from gaia_site.api.bodies import VALUES_LIMIT
from tests.xapi.conftest import Store, statement
from usability import services
from usability.xapi import multipart, processing, query
from usability.xapi.models import XapiAttachment, XapiStatement
from usability.xapi.multipart import Part
from usability.xapi.statement import SIGNATURE
from usability.xapi.values import InvalidValue
from usability.xapi.versions import Version

pytestmark = pytest.mark.django_db

PICTURE = b"\x89PNG\r\n\r\n--looks like a boundary--\0\xff"


def described(content: bytes, **fields: Any) -> dict[str, Any]:
    return {
        "usageType": "https://maths.example/picture",
        "display": {"en": "A picture"},
        "contentType": "image/png",
        "length": len(content),
        "sha2": hashlib.sha256(content).hexdigest(),
    } | fields


def part(content: bytes, content_type: str = "image/png") -> Part:
    return Part(
        content,
        {
            "Content-Type": content_type,
            "Content-Transfer-Encoding": "binary",
            "X-Experience-API-Hash": hashlib.sha256(content).hexdigest(),
        },
    )


def mixed(body: Any, *parts: Part) -> dict[str, Any]:
    first = Part(json.dumps(body).encode(), {"Content-Type": "application/json"})
    content_type, whole = multipart.build_body([first, *parts])
    return {"body": whole, "content_type": content_type}


def test_attachment_is_returned_unchanged_and_only_on_request(store: Store) -> None:
    sent = statement() | {"attachments": [described(PICTURE)]}
    answer = store("POST", "statements", **mixed([sent, statement("ben")], part(PICTURE)))

    plain = store("GET", "statements")
    whole = store("GET", "statements", attachments="true")

    assert answer.status_code == 200
    assert plain.headers["Content-Type"] == "application/json"
    boundary = multipart.boundary_of(whole.headers["Content-Type"])
    first, second = multipart.parse_parts(whole.content, boundary)
    assert json.loads(first.content) == plain.json()
    assert second.content == PICTURE
    assert second.headers["content-type"] == "image/png"
    assert XapiAttachment.objects.count() == 1


@pytest.mark.parametrize(
    ("attachments", "parts"),
    [
        ([described(PICTURE)], []),
        ([], [part(PICTURE)]),
        ([described(PICTURE)], [part(PICTURE), part(b"other")]),
        ([described(PICTURE)], [Part(PICTURE, {"X-Experience-API-Hash": described(PICTURE)["sha2"]})]),
        ([described(PICTURE)], [Part(b"changed", part(PICTURE).headers)]),
    ],
)
def test_mismatch_between_parts_and_declared_attachments_is_refused(
    store: Store, attachments: list[dict[str, Any]], parts: list[Part]
) -> None:
    sent = statement() | {"attachments": attachments}

    answer = store("POST", "statements", **mixed(sent, *parts))

    assert answer.status_code == 400, answer.content
    assert not XapiStatement.objects.exists()


def test_attachment_with_a_file_url_needs_no_part(store: Store) -> None:
    there = described(PICTURE, fileUrl="https://files.example/p.png")

    assert store.put(statement() | {"attachments": [there]})


def test_file_url_attachments_do_not_push_a_page_over_its_size_limit(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(query, "PAGE_BYTES", 25_000)
    pictures = [bytes([number]) * 10_000 for number in range(5)]
    for picture in pictures:
        store("POST", "statements", **mixed(statement(attachments=[described(picture)]), part(picture)))
    store.put(statement(attachments=[described(one, fileUrl="https://files.example/p") for one in pictures]))

    answer = store("GET", "statements", attachments="true")

    assert pictures[-1] in answer.content
    assert len(answer.content) < 30_000


def bring(store: Store, student: str, *contents: bytes) -> None:
    sent = statement(student, attachments=[described(one) for one in contents])
    assert store("POST", "statements", **mixed(sent, *map(part, contents))).status_code == 200


def test_students_export_contains_each_of_their_attachments_once(store: Store) -> None:
    bring(store, "ada", b"essay", b"worksheet")
    bring(store, "ada", b"essay")
    bring(store, "ben", b"drawing", b"worksheet")

    lines = [json.loads(line) for line in services.export_pupil("ada", who=None)]

    told = [base64.b64decode(line["content"]) for line in lines if line["record"] == "attachment"]
    assert sorted(told) == [b"essay", b"worksheet"]


def test_erasure_deletes_attachments_that_no_other_student_of_the_app_sent(
    store: Store, other: Store
) -> None:
    bring(store, "ada", b"essay", b"worksheet")
    bring(store, "ada", b"essay")
    bring(store, "ben", b"drawing", b"worksheet")
    bring(other, "ben", b"essay")

    list(services.erase_pupil("ada", who=None))

    left = {(row.app_name, bytes(row.content)) for row in XapiAttachment.objects.all()}
    assert left == {("maths", b"drawing"), ("maths", b"worksheet"), ("piano", b"essay")}


def test_multipart_body_over_5_mib_gets_413(store: Store) -> None:
    content = b"x" * (5 * 1024 * 1024)
    sent = statement() | {"attachments": [described(content)]}

    assert store("POST", "statements", **mixed(sent, part(content))).status_code == 413


@given(st.lists(st.binary(max_size=60), min_size=1, max_size=4))
def test_multipart_body_round_trips(contents: list[bytes]) -> None:
    content_type, whole = multipart.build_body([Part(one, {"Content-Type": "a/b"}) for one in contents])

    found = multipart.parse_parts(whole, multipart.boundary_of(content_type))

    assert [one.content for one in found] == contents


@given(st.binary(max_size=200))
def test_multipart_parser_raises_only_invalid_value_on_arbitrary_bytes(body: bytes) -> None:
    with suppress(InvalidValue):
        assert multipart.parse_parts(b"--b\r\n" + body + b"\r\n--b--", "b")


# ---------------------------------------------------------------- signatures

KEY = rsa.generate_private_key(public_exponent=65537, key_size=2048)


def url64(content: bytes) -> bytes:
    return base64.urlsafe_b64encode(content).rstrip(b"=")


def certificate(key: Any = KEY) -> str:
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "a signer")])
    now = dt.datetime.now(tz=dt.UTC)
    made = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(now)
        .not_valid_after(now + dt.timedelta(days=1))
        .sign(key, hashes.SHA256())
    )
    return base64.b64encode(made.public_bytes(serialization.Encoding.DER)).decode()


def signed(
    told: dict[str, Any], *, payload: dict[str, Any] | None = None, key: Any = KEY, **header: Any
) -> dict[str, Any]:
    head = url64(json.dumps({"alg": "RS256"} | header).encode())
    body = url64(json.dumps(payload or told).encode())
    jws = head + b"." + body + b"." + url64(key.sign(head + b"." + body, padding.PKCS1v15(), hashes.SHA256()))
    attachment = described(jws, usageType=SIGNATURE, contentType="application/octet-stream")
    attachments = [*told.get("attachments", ()), attachment]
    return mixed(told | {"attachments": attachments}, part(jws, "application/octet-stream"))


def test_a_signed_statement_is_stored(store: Store) -> None:
    assert store("POST", "statements", **signed(statement())).status_code == 200
    assert store("POST", "statements", **signed(statement(), x5c=[certificate()])).status_code == 200


def test_signature_attached_a_thousand_times_is_verified_once(monkeypatch: Any) -> None:
    jws = b"header.payload.signature"
    attachment = described(jws, usageType=SIGNATURE, contentType="application/octet-stream")
    body = processing.Body(
        [statement() | {"attachments": [attachment] * 10}] * 100, {attachment["sha2"]: jws}
    )
    checked = []
    claims = processing.signatures.claims_of(body.statements[0])
    monkeypatch.setattr(processing.signatures, "signed_claims", lambda *told: checked.append(told) or claims)

    processing.validate_statements(body, Version.V1)

    assert len(checked) == 1


@pytest.mark.parametrize("payload", [statement("ben"), {"no": "statement"}])
def test_repeated_invalid_signature_is_parsed_once(monkeypatch: Any, payload: dict[str, Any]) -> None:
    sent = signed(statement(), payload=payload)
    one = processing.body_of(sent["content_type"], sent["body"])
    reading = Mock(wraps=processing.signatures.statement)
    monkeypatch.setattr(processing.signatures, "statement", reading)

    with pytest.raises(processing.InvalidStatements) as caught:
        processing.validate_statements(
            processing.Body(one.statements * 3, one.contents, is_list=True), Version.V1
        )

    assert [wrong.loc[1] for wrong in caught.value.errors] == [0, 1, 2]
    assert reading.call_count == 1


def test_repeated_invalid_signature_is_reported_as_refused_earlier() -> None:
    sent = signed(statement(), alg="HS256")
    one = processing.body_of(sent["content_type"], sent["body"])

    with pytest.raises(processing.InvalidStatements) as caught:
        processing.validate_statements(
            processing.Body(one.statements * 2, one.contents, is_list=True), Version.V1
        )

    first, second = caught.value.errors
    assert "algorithms" in first.msg
    assert second.msg == "this signature was refused with an earlier statement"


def test_signed_payload_with_too_many_json_values_gets_413(store: Store) -> None:
    answer = store("POST", "statements", **signed(statement(), payload={"a": [[]] * VALUES_LIMIT}))

    assert answer.status_code == 413


def test_a_signature_of_another_statement_is_refused(store: Store) -> None:
    answer = store("POST", "statements", **signed(statement(), payload=statement("ben")))

    assert answer.status_code == 400
    assert "does not match this statement" in answer.json()["detail"]


ELSEWHERE = {"fileUrl": "https://files.example/p.png"}
WHOLE = statement(
    id="6f1c2a52-8d3e-4b7a-9c41-0a5e7d9b3f10",
    timestamp="2026-03-02T09:00:00Z",
    attachments=[described(PICTURE, **ELSEWHERE)],
)


@pytest.mark.parametrize(
    "changed",
    [
        {"id": "6f1c2a52-8d3e-4b7a-9c41-0a5e7d9b3f11"},
        {"id": None},
        {"timestamp": "2026-03-01T09:00:00Z"},
        {"timestamp": None},
        {"attachments": [described(b"another picture", **ELSEWHERE)]},
        {"attachments": [described(PICTURE, **ELSEWHERE) | {"usageType": "https://example.org/certificate"}]},
        {"attachments": [described(PICTURE, **ELSEWHERE) | {"contentType": "text/html"}]},
        {"attachments": None},
    ],
)
def test_changing_the_signed_id_timestamp_or_attachments_is_refused(
    store: Store, changed: dict[str, Any]
) -> None:
    answer = store("POST", "statements", **signed(statement(**WHOLE | changed), payload=WHOLE))

    assert answer.status_code == 400
    assert "does not match this statement" in answer.json()["detail"]


@pytest.mark.parametrize(
    "payload",
    [statement(), WHOLE | {"id": WHOLE["id"].upper(), "timestamp": "2026-03-02T10:00:00.000+01:00"}],
    ids=["added", "written otherwise"],
)
def test_signature_allows_the_changes_that_a_forwarding_lrs_may_make(
    store: Store, payload: dict[str, Any]
) -> None:
    assert store("POST", "statements", **signed(WHOLE, payload=payload)).status_code == 200


def test_valid_signature_is_refused_on_a_second_statement_of_the_batch(store: Store) -> None:
    sent = signed(statement())
    body = processing.body_of(sent["content_type"], sent["body"])
    (hers,), (jws,) = body.statements, body.contents.values()

    answer = store("POST", "statements", **mixed([hers, hers | statement("ben")], part(jws)))

    assert [error["loc"] for error in answer.json()["errors"]] == [["body", 1, "attachments", 0]]


def test_signature_that_does_not_match_its_certificate_is_refused(store: Store) -> None:
    stranger = rsa.generate_private_key(public_exponent=65537, key_size=2048)

    answer = store("POST", "statements", **signed(statement(), key=stranger, x5c=[certificate()]))

    assert answer.status_code == 400


@pytest.mark.parametrize("algorithm", ["none", "HS256", "ES256", 7, ["RS256"]])
def test_signature_algorithms_other_than_rsa_are_refused(store: Store, algorithm: Any) -> None:
    assert store("POST", "statements", **signed(statement(), alg=algorithm)).status_code == 400


@pytest.mark.parametrize(
    ("usual", "odd"),
    [("a003020102", "a003020107"), ("2a864886f70d010101", "2a864886f70d012f01")],
    ids=["version", "kind of key"],
)
def test_unparsable_certificate_is_refused(store: Store, usual: str, odd: str) -> None:
    changed = base64.b64decode(certificate()).replace(bytes.fromhex(usual), bytes.fromhex(odd))

    answer = store("POST", "statements", **signed(statement(), x5c=[base64.b64encode(changed).decode()]))

    assert answer.status_code == 400


def test_signature_given_only_by_file_url_is_refused(store: Store) -> None:
    there = described(
        b"x", usageType=SIGNATURE, contentType="application/octet-stream", fileUrl="https://a.example/x"
    )

    assert store("POST", "statements", statement() | {"attachments": [there]}).status_code == 400


def test_app_cannot_fetch_another_apps_attachment_by_its_digest(store: Store, other: Store) -> None:
    store("POST", "statements", **mixed(statement(attachments=[described(PICTURE)]), part(PICTURE)))
    other.put(statement(attachments=[described(PICTURE, fileUrl="https://piano.example/picture")]))

    assert PICTURE in store("GET", "statements", attachments="true").content
    assert PICTURE not in other("GET", "statements", attachments="true").content
