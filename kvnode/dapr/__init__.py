"""Dapr's state, lock and configuration APIs over HTTP and gRPC, and a pluggable state store for Dapr sidecars.

`state`, `locks` and `configuration` implement the operations, and `errors` maps their failures to Dapr's error codes.
The subpackages `http`, `grpc` and `component` are the three front ends. This package is only a client of the cluster:
every request goes through `kvclient`.
"""
