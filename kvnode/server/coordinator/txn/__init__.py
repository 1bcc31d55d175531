"""Multi-key transactions: two-phase commit, and finishing the transactions whose locks block other requests."""
