"""Calls to many hosts by RPC: the fan-out (`calls`), and the JSON messages (`codec`)."""
