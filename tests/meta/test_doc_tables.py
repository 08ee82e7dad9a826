"""Tests that the generated tables in docs/ are up to date."""

import subprocess
import sys

from support.tree import ROOT


def test_option_and_metric_tables_match_the_code() -> None:
    done = subprocess.run(
        [sys.executable, ROOT / "tools/doc_tables.py", "--check"],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
