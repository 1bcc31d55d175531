"""An alias of `kvnode.tools.cli`. The `kvnode` script of an editable install of 0.4 or earlier imports this name."""

import sys

from kvnode.tools import cli

sys.modules[__name__] = cli
