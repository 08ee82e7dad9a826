"""The NetworkPolicy oracle, its truth table, and a generator of random clusters."""
