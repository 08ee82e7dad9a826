"""Benchmarks of the live view."""
