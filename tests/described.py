"""Checks of real requests and responses against the OpenAPI document."""

import re
from collections.abc import Iterable
from typing import Any
from urllib.parse import urlsplit

from jsonschema import Draft202012Validator

from gaia_site.api.docs import schema


def undescribed_answer(method: str, path: str, status: int, body: Any) -> list[str]:
    """Return the ways in which a response body violates its schema. `path` is relative to /api/v1/."""
    return _violations(_operation(method, path)["responses"][str(status)], body)


def undescribed_body(method: str, path: str, body: Any) -> list[str]:
    """Return the ways in which a request body violates its schema."""
    return _violations(_operation(method, path)["requestBody"], body)


def undescribed_headers(method: str, path: str, status: int, headers: Iterable[str]) -> set[str]:
    """Return the API-specific headers among `headers` that the document does not declare for this response."""
    declared = _operation(method, path)["responses"][str(status)]["headers"]
    ours = {
        name.lower() for name in headers if re.match("x-(raft|gaia|exp)|idem|rate|retry", name, re.IGNORECASE)
    }
    return ours - {name.lower() for name in declared}


def _operation(method: str, path: str) -> Any:
    paths = schema()["paths"]
    full_path = f"/api/v1/{urlsplit(path).path}"
    found = [template for template in paths if re.fullmatch(re.sub(r"\{\w+\}", "[^/]+", template), full_path)]
    return paths[min(found, key=lambda template: template.count("{"))][method.lower()]


def _violations(spec: Any, body: Any) -> list[str]:
    shape = spec["content"]["application/json"]["schema"] | {"components": schema()["components"]}
    return [f"{error.json_path}: {error.message}" for error in Draft202012Validator(shape).iter_errors(body)]
