#!/usr/bin/env python3
"""Name the replacements of release 0.2's list of the functions that an operation calls."""

import sys

if __name__ == "__main__":
    sys.exit(
        "count_calls.py has been replaced: `scripts/instructions.py --functions 30` counts the work of an operation,"
        " and docs/development/tour follows it through the code"
    )
