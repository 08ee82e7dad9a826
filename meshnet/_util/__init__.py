"""Small private helpers that several layers share."""
