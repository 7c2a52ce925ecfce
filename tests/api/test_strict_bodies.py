"""The fast path for validating request bodies, which must agree with Django REST framework's own."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest
from django.urls import get_resolver
from hypothesis import given
from hypothesis import strategies as st
from rest_framework.serializers import CharField, Serializer, ValidationError

from gaia_site.api.endpoint import StrictSerializer, shared_serializer
from gaia_site.api.fields import StrictCharField

VALUES = st.sampled_from(
    [
        None,
        True,
        0,
        1,
        2.5,
        "",
        "a",
        "a/",
        "worker",
        "claude",
        "2030-01-01T00:00:00Z",
        [],
        ["a"],
        [{}],
        {},
        {"a": 1},
    ]
)


def all_of(parent: type) -> Iterator[type[StrictSerializer]]:
    for child in parent.__subclasses__():
        yield child
        yield from all_of(child)


def serializers() -> list[type[StrictSerializer]]:
    assert get_resolver().url_patterns  # loading the URLs imports all serializers
    return sorted(all_of(StrictSerializer), key=lambda one: one.__name__)


def verdict(judge: Callable[[Any], Any], data: Any) -> tuple[bool, Any]:
    try:
        return True, judge(data)
    except ValidationError as error:
        return False, error.get_full_details()


@pytest.mark.parametrize("serializer", serializers())
@given(chance=st.data())
def test_strict_serializer_gives_the_same_values_and_errors_as_drf(serializer, chance):
    one = shared_serializer(serializer)
    body = chance.draw(st.fixed_dictionaries({}, optional=dict.fromkeys(one.fields, VALUES)))
    given = {
        name: value for name, value in body.items() if value is not None or name not in one.omitted_if_null
    }

    assert verdict(one.to_internal_value, body) == verdict(
        lambda data: Serializer.to_internal_value(one, data), given
    )


@pytest.mark.parametrize("serializer", serializers())
def test_no_strict_serializer_uses_unsupported_features_or_mutable_defaults(serializer):
    for name, field in serializer().fields.items():
        assert (field.source, field.read_only, hasattr(serializer, f"validate_{name}")) == (
            name,
            False,
            False,
        )
        assert not isinstance(field.default, list | dict), "one request could change it for the next"


@pytest.mark.parametrize("text", ["plain", "grün", "half of a pair: \ud83d"])
def test_strict_char_field_refuses_surrogates_exactly_as_drf_does(text):
    assert verdict(StrictCharField().run_validation, text) == verdict(CharField().run_validation, text)
