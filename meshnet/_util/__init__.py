"""Private helpers that several layers share."""
