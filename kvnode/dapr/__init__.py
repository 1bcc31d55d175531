"""Dapr's state API over HTTP, over gRPC and as a pluggable component, for programs in any language.

`state` implements the operations and `errors` maps their failures to Dapr's error codes. The subpackages `http`, `grpc`
and `component` are the three front ends. This package is only a client of the cluster: every request goes through
`kvclient`.
"""
