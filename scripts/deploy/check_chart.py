#!/usr/bin/env python3
"""Run `scripts/harness/deployments/drill.py`."""

import runpy
from pathlib import Path

if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).resolve().parents[1] / "harness/deployments/drill.py"), run_name="__main__")
