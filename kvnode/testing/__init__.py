"""Real and simulated clusters for testing applications. Users import them from `kvclient.testing`."""
