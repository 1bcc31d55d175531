#!/usr/bin/env python3
"""Name the replacements of the TLA+ models that releases up to 0.6 contain."""

import sys

if __name__ == "__main__":
    sys.exit(
        "check_specs.py has been replaced: `scripts/search.py` explores schedules of the real nodes instead of models,"
        " and tests/counterexamples shows why each rule is needed"
    )
