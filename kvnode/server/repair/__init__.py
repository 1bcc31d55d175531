"""Background repair: anti-entropy, tombstone purging, and recovery of abandoned proposals and transactions.

No client request waits for this work. `kvnode.server.node.background` creates and drives it.
"""
