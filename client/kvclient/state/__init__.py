"""State that the client keeps between calls: session versions and the read cache."""
