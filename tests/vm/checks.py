"""Assertions that several modules of this tier share."""

import re
import subprocess


def assert_no_kernel_warning() -> None:
    """Assert that the guest's kernel has logged no warning, such as one about a bad checksum."""
    log = subprocess.run(["dmesg"], capture_output=True, text=True, check=True).stdout
    assert not re.search("WARNING:|BUG:|Call Trace:", log), log
