"""The way to the nodes: `routing` chooses one of the `connections`, and `addressing` says where each of them leads."""
