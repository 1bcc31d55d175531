"""Clusters for the tests of people's own programs, who know all this as `kvclient.testing`."""
