"""Power cuts at every write of the real write-ahead log, on a simulated disk. `scripts/power_cuts.py` runs them."""
