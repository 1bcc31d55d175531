#!/usr/bin/env python3
"""Another name for `scripts/bench.py backup`."""

import os
import sys
from pathlib import Path

if __name__ == "__main__":
    bench = Path(__file__).resolve().parents[1] / "bench.py"
    os.execl(sys.executable, sys.executable, bench, "backup", *sys.argv[1:])
