"""Scenarios that combine many features, or that test each of them in turn."""
