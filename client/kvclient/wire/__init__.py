"""The versioned wire format, shared by the client and the node. It converts bytes and messages, and does no I/O."""
