"""Which node gets a request: the `pool` keeps a connection to each node, and the `router` chooses among them."""
