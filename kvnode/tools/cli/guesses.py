"""Say what to type instead of an unknown command or option. These are hints; none of the guesses is accepted.

Meaning comes before spelling, which alone would offer `get` for `set`, and `heal` for `health`.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Collection, Sequence

import click

from kvnode.local import statefile
from kvnode.util import shell

_GUESSED_COMMANDS = {
    "up": ("start", "run", "serve", "server"),
    "down": ("stop", "shutdown"),
    "status": ("health", "healthy", "healthz", "healthcheck", "ping", "ps", "info"),
    "ring": ("members", "member", "nodes"),
    "resume": ("unpause",),
    "get": ("read", "mget"),
    "get KEY --json, which shows expires_at": ("ttl",),
    "put": ("set", "write", "update"),
    "put KEY VALUE --create": ("setnx",),
    "put KEY VALUE --ttl SECONDS": ("setex",),
    "up for a cluster, init for its file, or put KEY VALUE --create for a key": ("create", "new"),
    "incr KEY -- -1": ("decr",),
    "touch": ("expire",),
    "pop": ("getdel",),
    "delete": ("rm", "del"),
    "delete --everything, which empties one store": ("clear", "flush", "flushall", "flushdb", "truncate", "reset"),
    "ls": ("list",),
    "scan": ("keys",),
    "count": ("dbsize",),
    "--version": ("version",),
}
"""For each command, the names that other tools have for it."""
_NODE_COMMANDS = {"up": "restart", "down": "kill"}
"""For each command that acts on the whole cluster, the one to suggest if a node is named, as in `stop n1`."""
_SIMILARITY_MIN = 0.65
"""This admits one wrong letter in three. With difflib's default, `least` would suggest `leave`."""

_PORTS = "set the ports in cluster.toml, which `kvnode init` writes"
_GUESSED_OPTIONS = {
    ("put", "--nx"): "did you mean `kvnode put KEY VALUE --create`?",
    ("get", "--prefix"): "did you mean `kvnode scan PREFIX --values`?",
    ("delete", "--all"): "did you mean --everything?",
    ("delete", "--dry-run"): "`kvnode scan PREFIX` or `kvnode scan --match PATTERN` lists the keys, and deletes none",
    ("kill", "--all"): "name each node, as in `kvnode kill n1 n2 n3`, or stop the cluster with `kvnode down`",
    ("kill", "-9"): "the command always sends SIGKILL",
    ("up", "--port"): _PORTS,
    ("up", "-p"): _PORTS,
}
_OPTION = re.compile(r"--[A-Za-z][\w-]*(=.*)?|-[A-Za-z]{1,2}")
"""Matches a word that is more likely an option than a value such as -5."""
_DELAY = re.compile(r"[\d.]+(ms|s)?")
_PROGRAM_ARGUMENTS = {"command", "program"}
"""The arguments that hold another program's command line, with that program's options."""


def check_command(context: click.Context, words: Sequence[str], commands: Collection[str]) -> None:
    """Raise UsageError unless `words` begin with one of `commands`, or if they pass a node to `up` or `down`."""
    name = words[0]
    node = "".join(words[1:2])
    meant = _meant_command(name.lower(), commands)
    problem = f"{name} acts on the whole cluster" if name in commands else f"unknown command {name}"
    if name in ("log", "logs"):
        logs_at = statefile.DEFAULT_DATA_DIR / statefile.LOGS
        raise click.UsageError(f"{problem}; by default, `kvnode up` writes its logs to {logs_at}", context)
    if meant in _NODE_COMMANDS and node and not node.startswith("-"):
        raise click.UsageError(f"{problem}; did you mean {_NODE_COMMANDS[meant]} {node}?", context)
    if name not in commands:
        raise click.UsageError(f"{problem}; did you mean {meant}?" if meant else problem, context)


def _meant_command(name: str, commands: Collection[str]) -> str:
    for meant, guesses in _GUESSED_COMMANDS.items():
        if name in guesses:
            return meant
    return "".join(difflib.get_close_matches(name, commands, n=1, cutoff=_SIMILARITY_MIN))


def option_error(context: click.Context, error: click.NoSuchOption, words: Sequence[str]) -> click.UsageError:
    """Return the error to show for an unknown option among a command's `words`."""
    name = error.option_name
    params = context.command.params
    arguments = {param.name: param for param in params if isinstance(param, click.Argument)}
    hidden = {text for param in params if isinstance(param, click.Option) and param.hidden for text in param.opts}
    similar = [option for option in error.possibilities or () if option not in hidden]
    # In a group such as -dx, click reports only the unknown letter.
    typed = next((word for word in words if word.startswith(name)), name)
    may_be_value = not _OPTION.fullmatch(typed) or not _PROGRAM_ARGUMENTS.isdisjoint(arguments)

    if hint := _GUESSED_OPTIONS.get((context.command.name or "", name)):
        return click.UsageError(f"unknown option {name}; {hint}", context)
    if name.removeprefix("--") in arguments:
        usage = " ".join([context.command_path, *(each.human_readable_name for each in arguments.values())])
        return click.UsageError(f"unknown option {name}; pass its value as an argument: `{usage}`", context)
    if arguments and may_be_value and not similar:
        return click.UsageError(
            f"unknown option {typed:.40}; to pass a value that starts with a dash, put it after ` -- ` and all"
            f" options before that: `{context.command_path} ... -- {typed:.40}`",
            context,
        )
    return click.NoSuchOption(name, possibilities=similar, ctx=context)


def check_delay(context: click.Context, error: click.MissingParameter) -> None:
    """Raise UsageError with the right form if --delay is missing, as in `kvnode slow n2 500ms`."""
    if error.param is None or "--delay" not in error.param.opts:
        return
    words = context.params.get("names") or ()
    names = [word for word in words if not _DELAY.fullmatch(word)] or ["NODE"]
    delay = next(filter(_DELAY.fullmatch, words), "200ms")
    form = shell.command("slow", *names, "--delay", delay)
    raise click.UsageError(f"missing option --delay; pass the delay like this: {form}", context) from error
