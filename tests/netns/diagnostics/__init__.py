"""`meshnet diagnose`, bug reports and the Grafana dashboard."""
