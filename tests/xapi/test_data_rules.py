"""Validation of xAPI statements: an error names the location of the bad value but never echoes it."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.xapi.conftest import VERB, statement
from usability.xapi import fingerprint, shapes, values
from usability.xapi.references import keys_of
from usability.xapi.statement import statement as judged
from usability.xapi.values import InvalidValue
from usability.xapi.versions import Version

ACCOUNT = {"homePage": "https://school.example", "name": "ada"}
ITEM = {"id": "https://maths.example/items/7"}


def refusal(value: Any, version: Version = Version.V1) -> tuple[Any, ...]:
    with pytest.raises(InvalidValue) as caught:
        judged(value, ("body",), version)
    return caught.value.loc


@pytest.mark.parametrize(
    ("place", "changed"),
    [
        (("actor",), {"actor": None}),
        (("actor",), {"actor": {"name": "Ada"}}),
        (("actor",), {"actor": {"mbox": "mailto:a@b.c", "openid": "https://a.example"}}),
        (("actor", "mbox"), {"actor": {"mbox": "a@b.c"}}),
        (("actor", "member"), {"actor": {"objectType": "Group"}}),
        (("actor", "account", "extra"), {"actor": {"account": ACCOUNT | {"extra": 1}}}),
        (("verb", "id"), {"verb": {"id": "answered"}}),
        (("verb", "display", "not_a_tag"), {"verb": {"id": VERB + "x", "display": {"not_a_tag": "x"}}}),
        (("object", "objectType"), {"object": ITEM | {"objectType": "activity"}}),
        (("object", "definition", "choices"), {"object": ITEM | {"definition": {"choices": []}}}),
        (("result", "score", "scaled"), {"result": {"score": {"scaled": 1.01}}}),
        (("result", "score", "raw"), {"result": {"score": {"raw": 11, "min": 0, "max": 10}}}),
        (("result", "success"), {"result": {"success": "yes"}}),
        (("result", "duration"), {"result": {"duration": "4 minutes"}}),
        (("context", "registration"), {"context": {"registration": "seven"}}),
        (("context", "extensions", "no iri"), {"context": {"extensions": {"no iri": 1}}}),
        (("context", "contextAgents"), {"context": {"contextAgents": []}}),
        (("timestamp",), {"timestamp": "2026-01-31T12:00:00-00:00"}),
        (("id",), {"id": "not-a-uuid"}),
        (("Result",), {"Result": {}}),
        (("object", "objectType"), {"verb": {"id": VERB + "voided"}}),
    ],
)
def test_validation_error_gives_the_location_of_the_invalid_value(
    place: tuple[Any, ...], changed: dict[str, Any]
) -> None:
    assert refusal(statement(**changed)) == ("body", *place)


def test_null_is_refused_everywhere_but_in_extensions() -> None:
    fine = statement(context={"extensions": {"https://x.example/y": None}})

    assert judged(fine, ("body",), Version.V1) == fine
    assert refusal(statement() | {"context": None}) == ("body", "context")


def test_context_agents_are_accepted_in_version_2() -> None:
    agents = [{"objectType": "contextAgent", "agent": {"account": ACCOUNT}}]

    assert judged(statement(context={"contextAgents": agents}), ("body",), Version.V2)


def test_substatement_cannot_have_an_id_or_a_nested_substatement() -> None:
    inner = statement() | {"objectType": "SubStatement"}

    assert judged(statement(object=inner), ("body",), Version.V1)
    assert refusal(statement(object=inner | {"id": "x"})) == ("body", "object", "id")
    assert refusal(statement(object=inner | {"object": inner})) == ("body", "object", "object", "objectType")


JSON = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**40), 2**40)
    | st.floats(allow_nan=False)
    | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=8), inner, max_size=3),
    max_leaves=8,
)
PARTS = [
    "actor",
    "verb",
    "object",
    "result",
    "context",
    "timestamp",
    "attachments",
    "authority",
    "version",
    "id",
]


@given(st.sampled_from(PARTS), JSON)
def test_arbitrary_json_in_any_property_is_accepted_or_raises_invalid_value(part: str, value: Any) -> None:
    try:
        found = judged(statement() | {part: value}, ("body",), Version.V2)
    except InvalidValue:
        return
    assert keys_of(found)
    assert len(fingerprint.digest(found)) == 32


DEEP = statement(
    context={
        "contextActivities": {"parent": ITEM, "grouping": [{"id": "a:b"}, {"id": "a:c"}]},
        "team": {"objectType": "Group", "member": [{"mbox": "mailto:a@b.c"}, {"mbox": "mailto:d@e.f"}]},
    },
    result={"duration": "PT1.234S", "success": True},
)


@pytest.mark.parametrize(
    "changed",
    [
        {"stored": "2026-01-01T00:00:00Z", "version": "1.0.0", "id": "fd41c918-b88b-4b20-a0a5-a4c32391aaa0"},
        {"verb": {"id": VERB + "answered", "display": {"en": "answered"}}},
        {"object": ITEM | {"objectType": "Activity", "definition": {"name": {"en": "Seven"}}}},
        {"result": {"duration": "PT1.239S", "success": True}},
        {
            "context": {
                "contextActivities": {"grouping": [{"id": "a:c"}, {"id": "a:b"}], "parent": [ITEM]},
                "team": {
                    "objectType": "Group",
                    "member": [{"mbox": "mailto:d@e.f"}, {"mbox": "mailto:a@b.c"}],
                },
            }
        },
    ],
)
def test_fingerprint_ignores_insignificant_differences(changed: dict[str, Any]) -> None:
    assert fingerprint.digest(DEEP | changed) == fingerprint.digest(DEEP)


def test_fingerprint_normalises_context_agents_and_groups_like_other_actors() -> None:
    def digest(agent: dict[str, str], members: list[dict[str, str]]) -> bytes:
        group = {"objectType": "Group", "member": members}
        context = {
            "contextAgents": [{"objectType": "contextAgent", "agent": agent}],
            "contextGroups": [{"objectType": "contextGroup", "group": group}],
        }
        return fingerprint.digest(statement(context=context))

    one, other = {"mbox": "mailto:a@b.c"}, {"mbox": "mailto:d@e.f"}

    assert digest(one, [one, other]) == digest(one | {"objectType": "Agent"}, [other, one])
    assert digest(one, [one, other]) not in (digest(other, [one, other]), digest(one, [one]))


@pytest.mark.parametrize("part", ["actor", "verb", "object", "result", "context"])
def test_fingerprint_changes_with_actor_verb_object_result_or_context(part: str) -> None:
    others = {
        "actor": {"mbox": "mailto:x@y.z"},
        "verb": {"id": VERB + "attempted"},
        "object": {"id": "https://maths.example/items/8"},
        "result": {"duration": "PT1.25S", "success": True},
        "context": {},
    }

    assert fingerprint.digest(DEEP | {part: others[part]}) != fingerprint.digest(DEEP)


@given(st.datetimes(min_value=values.dt.datetime(1900, 1, 1), timezones=st.just(values.dt.UTC)))
def test_timestamp_round_trips_through_its_text_form(at: Any) -> None:
    if at.year < 9999:
        assert values.moment(values.moment_text(at), ()) == at


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("P3Y6M4DT12H30M5S", (3.5 * 365.25 + 4) * 86_400 + 45_005),
        ("PT0.5S", 0.5),
        ("P1W", 604_800),
        ("P0D", 0),
        ("PT36H", 129_600),
        ("P0.5Y", 0.5 * 365.25 * 86_400),
    ],
)
def test_iso_8601_durations_are_parsed(text: str, seconds: float) -> None:
    assert values.duration_s(text, ()) == seconds


@pytest.mark.parametrize("text", ["", "P", "PT", "P1S", "PT1H1Y", "1H", "P1WT1H", "P-1D"])
def test_malformed_durations_are_refused(text: str) -> None:
    with pytest.raises(InvalidValue):
        values.duration_s(text, ())


def test_ids_format_drops_names_and_definitions() -> None:
    whole = shapes.normalise(
        statement(
            actor={"account": ACCOUNT, "name": "Ada"},
            object=ITEM | {"objectType": "Activity", "definition": {"name": {"en": "Seven"}}},
            context={"contextActivities": {"parent": ITEM | {"definition": {"type": "a:b"}}}},
        )
    )

    small = shapes.ids_only(whole)

    assert "Seven" not in json.dumps(small)
    assert small["actor"] == {"account": ACCOUNT}
    assert small["context"] == {"contextActivities": {"parent": [ITEM]}}


@pytest.mark.parametrize(
    ("asked", "found"),
    [
        ("de", "de"),
        ("de-AT, en;q=0.5", "de"),
        ("fr, en;q=0.1", "en-GB"),
        ("fr", "en-GB"),
        ("*", "en-GB"),
        ("", "en-GB"),
    ],
)
def test_canonical_format_picks_one_language_by_accept_language(asked: str, found: str) -> None:
    whole = statement(verb={"id": VERB + "answered", "display": {"en-GB": "answered", "de": "antwortete"}})

    told = shapes.canonical(whole, {}, shapes.languages_of(asked))

    assert list(told["verb"]["display"]) == [found]


def test_accept_language_keeps_the_first_ten_tags_and_skips_an_overlong_one() -> None:
    asked = ["x" + "-a" * 400, *(f"a{letter}" for letter in "zyxwvutsrqponm")]

    assert shapes.languages_of(",".join(asked)) == asked[1:11]
