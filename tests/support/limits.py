"""Hands the measurements of tests marked ``timed`` to benchmarks/node/test_time_limits.py.

A busy machine can delay any single run, so a test asserts only the behaviour. The benchmark repeats
the test, and holds the median of each measurement to its limit.
"""

import json
import os

PREFIX = "measurement: "


def report_measurement(label, value, limit):
    """Print a measurement of the current test, whose median must not exceed ``limit``."""
    test = os.environ["PYTEST_CURRENT_TEST"].removesuffix(" (call)")
    print(PREFIX + json.dumps([f"{test}: {label}", value, limit]))
