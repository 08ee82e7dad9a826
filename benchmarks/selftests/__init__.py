"""Tests that import the benchmarks' code. The test suites run them: see tests/runner/suites.py."""
