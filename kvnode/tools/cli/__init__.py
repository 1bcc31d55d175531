"""The `kvnode` command line.

`app` defines the command group, `main` and the cluster commands. `reads` and `writes` have the commands on keys. `bulk`
has export, backup and restore, and `options` has the shared options. Commands import their heavier dependencies only
when they run, which keeps the `kvnode node` process small.
"""

from kvnode.tools.cli.app import main

__all__ = ["main"]
