"""Real and simulated clusters for tests. Users import them from `kvclient.testing`.

`simulation` is the deterministic simulator, which the project's own harnesses use too. `history` records a user's
calls, and `checker` verifies those and the harnesses'. `injection` gives faults to a program's calls. Only test code
may import this package.
"""
