"""A pluggable state store component for Dapr sidecars."""
