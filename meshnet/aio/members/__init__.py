"""The membership of a locked mesh: its commands, its RPCs and its persistence."""
