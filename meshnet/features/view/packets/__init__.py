"""Selects packet samples in the kernel, and detects failed connections in them. Sans-IO."""
