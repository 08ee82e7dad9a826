"""The fields of log records, which follow a constant message as ``key=value`` pairs."""

from __future__ import annotations

import json
import logging

from meshnet._util.option_names import adapt_options

# The standard LogRecord attributes. Any other attribute is a structured field.
_STANDARD_ATTRIBUTES = frozenset(
    {*vars(logging.makeLogRecord({})), "message", "asctime", "taskName"}
)


class _Message(str):
    """A message that equals its constant text, but that every formatter prints with its fields."""

    fields: dict[str, object]

    def __str__(self) -> str:
        return super().__str__() + format_fields(self.fields)


def attach_fields(record: logging.LogRecord) -> bool:
    """Make the standard formatters show a record's fields. This is a filter that drops nothing."""
    if isinstance(reason := vars(record).get("reason"), str):
        record.reason = adapt_options(reason)
    if isinstance(record.msg, str) and not record.args:
        message = _Message(record.msg)
        message.fields = get_fields(record)
        record.msg = message
    return True


def get_constant_message(record: logging.LogRecord) -> str:
    """Return the message of a record, without the fields that `attach_fields` has added."""
    return str.__str__(record.msg) if isinstance(record.msg, _Message) else record.getMessage()


def get_fields(record: logging.LogRecord) -> dict[str, object]:
    return {key: value for key, value in vars(record).items() if key not in _STANDARD_ATTRIBUTES}


def format_fields(fields: dict[str, object]) -> str:
    return "".join(f" {key}={_format_value(value)}" for key, value in fields.items())


def _format_value(value: object) -> str:
    text = str(value)
    return json.dumps(text) if " " in text or not text else text
