"""The `kvnode` command line.

`app` defines the command group and `main`. `processes` starts and stops nodes, `reads` and `writes` have the commands
on keys, and `bulk` has export, backup and restore. `options` has the shared options. Commands import their heavier
dependencies only when they run, which keeps the `kvnode node` process small.
"""

import sys
from typing import NoReturn

from kvnode.util.system import NODE_PLATFORMS

if sys.platform == "win32":  # the commands cannot even be imported, because they use POSIX signals and file locks

    def main() -> NoReturn:
        """Exit with code 1, and name the systems on which the command line runs."""
        sys.exit(f"kvnode: the command line and real nodes need {NODE_PLATFORMS}")

else:
    from kvnode.tools.cli.app import main

__all__ = ["main"]
