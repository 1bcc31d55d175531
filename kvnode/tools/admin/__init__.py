"""Support for operator commands: locating, probing and diagnosing a cluster, and formatting output."""
