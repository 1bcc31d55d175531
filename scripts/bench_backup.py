#!/usr/bin/env python3
"""Run the backup and restore measures of `scripts/bench.py large`."""

import os
import sys
from pathlib import Path

if __name__ == "__main__":
    bench = Path(__file__).resolve().parent / "bench.py"
    command = "large --keys 100000 --sample 100000 --only online-restore backup default-backup loaded-backup"
    os.execl(sys.executable, sys.executable, bench, *command.split(), *sys.argv[1:])
