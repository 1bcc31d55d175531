"""Dapr's protobuf definitions (`common.proto`, `runtime.proto`, `components.proto`) and the modules generated from
them.

The messages use a private descriptor pool, `pool.POOL`. Dapr's SDK registers the same names in the default pool, which
accepts each name only once, so a private pool lets one process import both. `scripts/generate_protos.py` regenerates
`*_pb2.py` and `*_pb2.pyi`.
"""
