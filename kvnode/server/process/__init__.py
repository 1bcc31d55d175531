"""The node as an operating-system process: start-up, signals, resource limits and fault injection."""
