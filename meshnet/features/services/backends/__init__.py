"""What a backend's own node does: selection, health checks, draining and declared services.

`local` is the entry point. `labels`, `matcher`, `readiness` and `planner` decide, and are sans-IO;
`probes`, `barrier` and `declarer` are their drivers.
"""
