"""``meshnet flows``: the flows and failures of the live view, for a terminal."""
