"""Replaces a running node with a successor that uses the same state directory (``--take-over``).

docs/internals/takeover.md describes the sequence and its failures.
"""
