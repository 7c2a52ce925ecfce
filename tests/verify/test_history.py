"""History files: operations are read back as written, and invalid lines are refused."""

from typing import Any

import pytest
from msgspec.structs import replace

from coordination.verify.history import HistoryDamaged, decode, encode
from tests.verify.histories import Script


def test_decode_returns_operations_in_invocation_order() -> None:
    script = Script()
    script.read(2, 3, 1)
    script.write(0, 5, 1, status=None)

    lines = b"".join(map(encode, script.operations)).splitlines()

    assert decode(lines) == script.operations[::-1]


@pytest.mark.parametrize(
    ("change", "told"),
    [
        ({"op": "register.erase"}, "op is 'register.erase'"),
        ({"return_ns": None}, "must both be there"),
        ({"return_ns": 0}, "returned before it was invoked"),
        ({"output": {"value": 1}}, "no status"),
    ],
)
def test_invalid_history_line_is_refused_with_its_line_number(change: dict[str, Any], told: str) -> None:
    script = Script()
    script.read(2, 3, 1)
    (read,) = script.operations

    with pytest.raises(HistoryDamaged, match=f"line 2: .*{told}"):
        decode([encode(read), encode(replace(read, **change))])
