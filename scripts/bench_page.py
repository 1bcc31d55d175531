#!/usr/bin/env python3
"""Another name for `scripts/bench.py live-page`."""

import os
import sys
from pathlib import Path

if __name__ == "__main__":
    bench = Path(__file__).resolve().parent / "bench.py"
    os.execl(sys.executable, sys.executable, bench, "live-page", *sys.argv[1:])
