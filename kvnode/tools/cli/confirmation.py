"""The rule for commands that ask before they change something: they need `--yes`, or an answer from a terminal.

Only the input decides, so `kvnode delete --everything 2>&1 | tee log` still asks. Other input is never read, because it
may be the rest of a script.
"""

from __future__ import annotations

import sys

import click

from kvnode.tools.admin import output

yes_option = click.option(
    "--yes", is_flag=True, help="Do not ask for confirmation. Required if the input is not a terminal."
)


def require_terminal() -> None:
    """Exit with the code of a usage error, unless the user can answer a question."""
    if not output.is_terminal(sys.stdin):
        output.notice(
            "nothing was changed, because the command needs a confirmation and its input is not a terminal; pass --yes"
        )
        sys.exit(click.UsageError.exit_code)
