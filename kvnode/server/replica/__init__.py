"""Replica layer: this node's copies of keys, and the handlers for coordinators' requests.

A replica exposes no state before it is durable (R6), and never initiates a request. The acceptor rules are in
`core.paxos.register`.
"""
