"""The `kvnode` command group, and its entry point, which turns errors into exit codes.

Every expected error is reported as one line on stderr. Exit codes: 0 success; 1 not found, or a local cluster or node
failed (such as a port in use or a rejected data directory); 2 usage or configuration error; 3 ETag mismatch or a
rejected `add`; 4 rejected, nothing was applied; 5 outcome unknown or partial.

Only the module of the command that runs is imported, which shortens each start and keeps `kvnode node` small.
"""

from __future__ import annotations

import gc
import logging
import os
import re
import sys
from collections import UserDict
from importlib import import_module
from typing import Any, NoReturn

import click

from kvclient import ConfigError, EtagMismatch, InvalidRequest, KvError, OperationRefused
from kvnode import __version__, is_compiled
from kvnode.local.statefile import LocalError
from kvnode.tools.admin import error_text, output
from kvnode.tools.cli import guesses, termination
from kvnode.tools.cli.base import Command
from kvnode.util import files, logs

DONE, FAILED, USAGE, MISMATCH, REFUSED, UNKNOWN = range(6)
_MESSAGE_CHARS_MAX = 1500


SECTIONS = {
    "Cluster": ("up", "down", "status", "usage", "top", "hot", "repair", "compact", "init"),
    "Membership": ("ring", "join", "leave", "replace", "plan", "apply", "abort"),
    "Keys": (
        "get",
        "watch",
        "put",
        "add",
        "incr",
        "remove",
        "touch",
        "pop",
        "delete",
        "transact",
        "exists",
        "scan",
        "ls",
        "count",
        "lock",
        "explain",
    ),
    "Stores": ("stores", "export", "import", "backup", "restore", "versions", "salvage"),
    "Security": ("certs", "token", "reload"),
    "Fault injection": ("kill", "pause", "resume", "restart", "partition", "slow", "heal", "chaos"),
    "Learning": ("lab", "help"),
    "Server processes": ("node", "gateway", "component"),
}
_SHARED_MODULES = {
    "apply": ("plan", "apply"),
    "bulk": ("import", "export", "backup", "restore"),
    "faults": ("kill", "pause", "resume", "restart", "partition", "slow", "heal"),
    "gateway": ("gateway", "component"),
    "processes": ("node", "up", "down"),
    "reads": ("get", "exists", "watch", "scan", "ls", "count", "explain", "stores"),
    "ring": ("ring", "join", "leave", "replace", "abort"),
    "security": ("certs", "token", "reload"),
    "writes": ("put", "add", "incr", "remove", "touch", "pop", "delete"),
}
"""The modules that list several commands in `COMMANDS`. Each other command is in the module of its own name."""


class _LazyCommands(UserDict[str, Any]):
    """The commands by name. An entry is None until its command is first looked up, which imports the module."""

    def __getitem__(self, name: str) -> Any:
        if self.data[name] is None:
            shared = next((module for module, names in _SHARED_MODULES.items() if name in names), None)
            module = import_module(f"kvnode.tools.cli.{shared or name}")
            self.data.update({each.name: each for each in (module.COMMANDS if shared else [getattr(module, name)])})
        return self.data[name]


class _StdoutClosedError(Exception):
    """The process reading stdout closed the pipe, as `head` does. This is not a failure."""


class _Commands(click.Group):
    """The command group. It intercepts broken pipes, which click would turn into exit code 1."""

    command_class = Command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands in sections by purpose."""
        for title, names in SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(name, self.commands[name].get_short_help_str()) for name in names])

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Look up a command, and suggest the closest one for an unknown name."""
        if not ctx.resilient_parsing:
            guesses.check_command(ctx, args, self.commands)
        return super().resolve_command(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except BrokenPipeError as error:
            raise _StdoutClosedError from error


def _print_version(context: click.Context, _: click.Parameter, is_given: bool) -> None:
    if not is_given or context.resilient_parsing:
        return
    output.echo(f"kvnode {__version__}{' (compiled)' if is_compiled() else ''}")
    if not is_compiled():  # programs parse the line above, and some search both streams for the word "compiled"
        output.notice("this is the slower, pure Python build; `pip install .` with a C compiler makes the faster one")
    context.exit()


@click.group(
    cls=_Commands,
    commands=_LazyCommands({name: None for names in SECTIONS.values() for name in names}),
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
    epilog="Wherever a command takes SECONDS, it also takes a duration with units, such as 90s, 1h30m or 7d.",
)
@click.option(
    "--version",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_print_version,
    help="Show the version and whether the build is compiled, and exit.",
)
def cli() -> None:
    """Run, use and inspect a replicated key-value store.

    \b
    Example:
      kvnode up --detach --replicas 3 -r 2
      kvnode put greeting hello
      kvnode kill n1
      kvnode get greeting
      kvnode down

    \b
    Exit codes: 0 success; 1 not found, or a local cluster or node failed;
    2 usage or configuration error; 3 ETag mismatch, or a rejected `add` or
    `incr`; 4 rejected, nothing was applied; 5 outcome unknown or partial, the
    write may have been applied.
    """


@cli.command("help", short_help="Show the help of a command.")
@click.argument("name", metavar="[COMMAND]", required=False)
@click.pass_context
def show_help(context: click.Context, name: str | None) -> None:
    """Show the help of COMMAND, or list all commands."""
    context = context.find_root()
    if name and (found := cli.resolve_command(context, [name])[1]):
        context = click.Context(found, context, name)
    output.echo(context.get_help())


def main() -> NoReturn:
    """Run the command line and exit with one of the documented exit codes."""
    gc.freeze()  # collecting the imported modules at exit would take a seventh of a short command's time
    umask = os.umask(files.UMASK)  # `kvnode lock` restores it for its command
    output.configure_streams()
    with termination.on_sigterm(), output.advising():
        try:
            code = cli.main(prog_name="kvnode", standalone_mode=False, obj=umask)
        except BaseException as error:
            code = _exit_code(error)
        _exit(code if isinstance(code, int) else DONE)


def _exit(code: int) -> NoReturn:
    try:
        if sys.stdout is not None:  # None if stdout was closed before startup
            sys.stdout.flush()
    except BrokenPipeError:  # the reader closed the pipe
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    sys.exit(code)


def _exit_code(error: BaseException) -> int:
    """Print an error as one line and return its exit code. Unexpected exceptions are re-raised."""
    match error:
        case click.exceptions.Exit():
            return error.exit_code
        case click.exceptions.NoArgsIsHelpError():
            output.echo(error.format_message())
            return USAGE
        case click.UsageError():
            hint = f" (try `{error.ctx.command_path} --help`)" if error.ctx else ""
            # The URL of `import` may contain a password.
            message = re.sub(r"(?i)\b(rediss?|unix)://\S+", r"\1://...", error.format_message())
            return _fail(message.rstrip(".") + hint, USAGE)
        case click.ClickException():
            return _fail(error.format_message(), USAGE)
        case KeyboardInterrupt() | click.Abort():
            return _fail("interrupted", 130)
        case _StdoutClosedError():
            return DONE
        case KvError():
            return _fail(error_text.format_error(error), _client_exit_code(error))
        case LocalError():
            return _fail(str(error), FAILED)
        case ModuleNotFoundError():
            return _fail(f"the Python module {error.name} is missing; reinstall kvnode with its dependencies", FAILED)
        case OSError():
            return _fail(_describe_os_error(error), FAILED)
    # Match by class name to avoid importing these modules.
    if type(error).__name__ in ("AddressError", "ProbeError", "StorageError", "DamagedRow"):
        return _fail(str(error), FAILED)
    raise error


def _describe_os_error(error: OSError) -> str:
    if not error.strerror:
        return str(error)
    return f"{error.filename}: {error.strerror}" if error.filename else error.strerror


def _client_exit_code(error: KvError) -> int:
    if isinstance(error, ConfigError | InvalidRequest):
        return USAGE
    if isinstance(error, EtagMismatch | OperationRefused):
        return MISMATCH
    return REFUSED if error.outcome == "not applied" else UNKNOWN


def _abridged(message: str) -> str:
    """Shorten a message that quotes a long argument or setting. Both ends stay, with the cause and the remedy."""
    lists_commands = re.search(r"^ +kvnode ", message, re.MULTILINE)
    if lists_commands:  # the user copies them, so a cut could drop a step or change a path
        return message
    message = re.sub(r"(\S{200})\S{200,}(\S{100})", r"\1...\2", message)
    if len(message) > _MESSAGE_CHARS_MAX:
        message = f"{message[: _MESSAGE_CHARS_MAX // 2]} ... {message[-_MESSAGE_CHARS_MAX // 2 :]}"
    return message


def _fail(message: str, code: int) -> int:
    message = _abridged(message)
    if logs.is_kept() and not output.is_terminal(sys.stderr):
        logging.getLogger("kvnode").critical("%s", message)
    else:
        first, *log = f"kvnode: {output.advised(message)}".split("\n")
        output.echo("\n".join([output.wrapped(first, sys.stderr), *log]), err=True)
    return code
