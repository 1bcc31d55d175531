"""Where a cluster is, and how to reach it: addresses and URLs, name lookups, TLS and credentials."""
