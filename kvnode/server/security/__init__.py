"""TLS certificates, authentication of nodes and users, and the audit log."""
