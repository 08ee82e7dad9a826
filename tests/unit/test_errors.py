"""The exception hierarchy, close codes and drop reasons."""

import inspect

import pytest

from meshnet import errors
from meshnet.errors import (
    CloseCode,
    ConfigError,
    DeliveryError,
    DropReason,
    MeshError,
    RemoteProtocolError,
)

EXCEPTIONS = [
    value
    for value in vars(errors).values()
    if inspect.isclass(value) and issubclass(value, Exception)
]


@pytest.mark.parametrize("exception", EXCEPTIONS)
def test_every_exception_derives_from_mesh_error(exception: type[Exception]) -> None:
    assert issubclass(exception, MeshError)


@pytest.mark.parametrize("code", CloseCode)
def test_each_close_code_has_a_unique_one_line_text(code: CloseCode) -> None:
    assert code.text
    assert "\n" not in code.text
    assert [other for other in CloseCode if other.text == code.text] == [code]


def test_close_codes_are_frozen_on_the_wire() -> None:
    assert {code.name: code.value for code in CloseCode} == {
        "OTHER_NETWORK": 1,
        "OTHER_VERSION": 2,
        "WRONG_PASSWORD": 3,
        "BAD_IDENTITY": 4,
        "SELF": 5,
        "SAME_IDENTITY": 6,
        "DUPLICATE_LINK": 7,
        "PROTOCOL_ERROR": 8,
        "TIMEOUT": 9,
        "SHUTDOWN": 10,
        "TOO_MANY_LINKS": 11,
        "UNNEEDED_LINK": 12,
        "NOT_A_MEMBER": 13,
        "JOIN_DEFERRED": 14,
    }


def test_remote_protocol_error_carries_a_close_code() -> None:
    assert RemoteProtocolError("odd").code is CloseCode.PROTOCOL_ERROR
    assert RemoteProtocolError("pw", CloseCode.WRONG_PASSWORD).code is CloseCode.WRONG_PASSWORD
    assert str(RemoteProtocolError("odd")) == "odd"


def test_config_error_escapes_line_breaks() -> None:
    assert str(ConfigError("trusted subnet 'a\r\nb'")) == "trusted subnet 'a\\r\\nb'"


@pytest.mark.parametrize(
    "reason",
    [
        "nobody there: no handler for topic 'x'",
        "not delivered: nobody there reads this topic",
    ],
)
def test_missing_handler_reason_yields_the_no_handler_code(reason: str) -> None:
    error = DeliveryError.from_reason(reason)
    assert (error.code, str(error)) == (DeliveryError.NO_HANDLER, reason)


def test_other_delivery_errors_have_no_code() -> None:
    error = DeliveryError.from_reason("the handler failed")
    assert (error.code, str(error)) == ("", "the handler failed")
    assert DeliveryError("timed out").code == ""


def test_drop_reason_values_are_their_lower_case_names() -> None:
    assert [reason.value for reason in DropReason] == [reason.name.lower() for reason in DropReason]
