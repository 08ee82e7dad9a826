"""`Request.read` parses a request into a value, or names the invalid field in one line."""

from typing import Any, Literal

import pytest

from meshnet.http.messages import Refused, Request
from meshnet.values import Value


class Place(Value):
    room: str
    floor: int = 0


class Notice(Value):
    text: str
    keep_s: float = 60.0
    number: int | None = None
    about: tuple[str, ...] = ()
    kind: Literal["news", "warning"] = "news"
    urgent: bool = False
    place: Place | None = None
    labels: dict[str, Any] = {}  # noqa: RUF012  (never mutated)


def parse_body(body: bytes) -> Notice:
    return Request("POST", "/v1/notices", {}, body=body).read(Notice)


def parse_query(**values: list[str]) -> Notice:
    return Request("GET", "/v1/notices", values).read(Notice)


def test_body_is_parsed_with_defaults() -> None:
    assert parse_body(b'{"text": "hello"}') == Notice("hello")
    whole = b"""{"text": "x", "keep_s": 5, "number": null, "about": ["a", "b"], "kind": "warning",
        "urgent": true, "place": {"room": "5b"}, "labels": {"a": [1]}}"""
    assert parse_body(whole) == Notice(
        "x", 5.0, None, ("a", "b"), "warning", True, Place("5b"), {"a": [1]}
    )


def test_query_is_parsed_if_there_is_no_body() -> None:
    parsed = parse_query(text=["1"], keep_s=["2.5"], number=["7"], about=["a", "b"], urgent=["1"])
    assert parsed == Notice("1", 2.5, 7, ("a", "b"), urgent=True)
    # Unknown parameters are ignored, because other layers read the same query.
    assert parse_query(text=["a", "b"], host=["x"]) == Notice("b")


def test_query_takes_precedence_over_a_body_that_is_not_json() -> None:
    """Clients that send parameters in the query may also send a body that is not JSON."""
    request = Request("POST", "/v1/notices", {"text": ["x"]}, body=b"text=y")
    assert request.read(Notice) == Notice("x")


@pytest.mark.parametrize(
    ("body", "named"),
    [
        (b"{}", "`text`"),
        (b'{"text": 5}', "$.text"),
        (b'{"text": null}', "$.text"),
        (b'{"text": "", "keep_s": "5"}', "$.keep_s"),
        (b'{"text": "", "keep_s": true}', "$.keep_s"),
        (b'{"text": "", "keep_s": 1e999}', "$.keep_s"),
        (b'{"text": "", "number": 1.5}', "$.number"),
        (b'{"text": "", "about": ["a", 3]}', "$.about[1]"),
        (b'{"text": "", "about": "a"}', "$.about"),
        (b'{"text": "", "kind": "x"}', '`$.kind` should be one of ["news", "warning"]'),
        (b'{"text": "", "urgent": 1}', "$.urgent"),
        (b'{"text": "", "place": {"floor": 1}}', "`room` - at `$.place`"),
        (b'{"text": "", "place": []}', "$.place"),
        (b'{"txet": ""}', "unknown field txet; valid fields: text, keep_s, "),
        (b'{"a\\nb": ""}', r"unknown field a\nb;"),
        (b'{"text": "", "place": {"room": "", "flor": 1}}', "unknown field place.flor;"),
        (b'{"text": "", "kind": "' + b"x" * 5000 + b'"}', "$.kind"),
        (b'{"\\ud800": ""}', r"unknown field \ud800;"),
        (b"[]", "`object`"),
        (b"5", "`object`"),
        (b'{"text"', "the body is not valid JSON"),
        (b"\xff", "the body is not valid JSON"),
        (b"NaN", "the body is not valid JSON: NaN"),
        (b"[" * 100_000, "the body is not valid JSON"),
        (b'{"text": "\\ud800"}', "$.text"),
        (b'{"text": "", "keep_s": 1' + b"0" * 400 + b"}", "$.keep_s"),
        (b'{"text": "", "number": 1' + b"0" * 5000 + b"}", "the body is not valid JSON"),
    ],
)
def test_invalid_field_is_named_in_one_line(body: bytes, named: str) -> None:
    with pytest.raises(Refused) as refused:
        parse_body(body)
    assert named in str(refused.value)
    assert len(str(refused.value).splitlines()) == 1
    assert len(str(refused.value)) < 300
    assert (refused.value.status, refused.value.code) == (400, "bad_request")


@pytest.mark.parametrize("values", [{"keep_s": ["x"]}, {"urgent": ["x"]}, {"number": [""]}])
def test_invalid_query_value_is_rejected(values: dict[str, list[str]]) -> None:
    with pytest.raises(Refused, match=f"`..{next(iter(values))}`"):
        parse_query(text=["x"], **values)


def test_query_fills_an_optional_list() -> None:
    class Floors(Value):
        floor: list[int] | None = None

    assert Request("GET", "/", {"floor": ["1", "2"]}).read(Floors) == Floors([1, 2])
