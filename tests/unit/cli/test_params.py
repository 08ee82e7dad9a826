"""The `Amount` parameter type."""

import click
import pytest

from meshnet.cli.options import Amount


@pytest.mark.parametrize("text", ["5", "5.0", "5%"])
def test_unit_suffix_is_optional(text: str) -> None:
    assert Amount(0, 100, "%").convert(text, None, None) == 5.0


@pytest.mark.parametrize("text", ["5ms", "%", "nan", "101%", "five"])
def test_wrong_unit_or_invalid_number_is_rejected(text: str) -> None:
    with pytest.raises(click.BadParameter):
        Amount(0, 100, "%").convert(text, None, None)
