"""Cluster layer: this node's view of the other nodes, and RPC to them.

`view` lists the nodes and maps keys to replicas, `peers` tracks which nodes are reachable, and `rpc` is the only way to
send them a request and await the replies. This layer stores no keys.
"""
