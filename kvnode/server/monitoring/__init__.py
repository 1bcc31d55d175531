"""A node's HTTP endpoints for monitoring: Prometheus metrics, and liveness and readiness probes."""
