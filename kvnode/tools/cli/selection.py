"""Make the commands that a message suggests select the cluster that the message is about.

After `kvnode status --config team.toml`, the advice `kvnode join n4` is printed as `kvnode join n4 --config team.toml`.
The options are added to the finished text, because the nodes write advice too, and cannot know how they were selected.
Values, tables, JSON and the quoted parts of a message, such as keys, stay as they are.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import click

from kvclient import KvError
from kvnode.local import plan
from kvnode.local.statefile import LocalError
from kvnode.tools.admin import target

_QUOTED = r"""(?<![\w`])b?(?P<quote>['"])(?:(?:\\.|[^\\\n])*?(?P=quote)|.{79})"""
"""Matches a string of Python or JSON. Messages cut a long one after 80 characters, so it may lack its closing quote."""
_SUGGESTION = re.compile(rf"{_QUOTED}|`kvnode (?P<name>[a-z]+)(?P<rest>(?: [^`]*)?)`")
_IS_COMPLETE = re.compile(r" --(config|data-dir|address|help)\b| -- ")
_ONLY_MENTIONED = ("lock", "partition", "export", "restore")
"""Messages name these commands as the origin of something, or for use on another cluster."""
_READ_EDITS = ("apply", "plan", "reload", "up")
"""With only --data-dir, these commands would read the saved copy of the cluster file, which lacks the user's edits."""


def complete_advice(context: click.Context, text: str) -> str:
    """Return `text` with options that direct each suggested command to the cluster of the command in `context`."""
    group = context.find_root().command
    has_cluster = _takes(context.command, "data_dir") or context.command.name == "init"
    if not has_cluster or not isinstance(group, click.Group):
        return text

    def completed(found: re.Match[str]) -> str:
        if found["quote"]:
            return found[0]
        suggested = group.commands.get(found["name"])
        is_exempt = found["name"] in _ONLY_MENTIONED or _IS_COMPLETE.search(found["rest"])
        if suggested and _takes(suggested, "data_dir") and not is_exempt:
            with suppress(KvError, LocalError, OSError):  # the message may be about this very error
                if options := _options(context, suggested):
                    return f"{found[0][:-1]} {shlex.join(map(str, options))}`"
        return found[0]

    return _SUGGESTION.sub(completed, text)


def _takes(command: click.Command, name: str) -> bool:
    return any(param.name == name for param in command.params)


def _options(context: click.Context, suggested: click.Command) -> Sequence[object]:
    from kvnode.tools.admin import pending_edits

    config = context.params.get("config")
    data_dir = context.params.get("data_dir")
    if addresses := context.params.get("address"):
        return ["--address", _without_secrets(addresses)] if _takes(suggested, "address") else []
    if config:
        return ["--config", config, *(["--data-dir", data_dir] if data_dir else [])]
    if data_dir and not _is_of_this_folder(data_dir):
        file = pending_edits.user_file(data_dir, config, data_dir) if suggested.name in _READ_EDITS else None
        return [*(["--config", file] if file else []), "--data-dir", data_dir]

    # Only the commands that take --address follow KVNODE_URL.
    is_about_folder = data_dir or not _takes(context.command, "address")
    if is_about_folder and _takes(suggested, "address") and target.variable_elsewhere(target.folder_config()):
        has_file = plan.DEFAULT_CONFIG.exists()
        return ["--config", plan.DEFAULT_CONFIG] if has_file else ["--data-dir", plan.DEFAULT_DATA_DIR]
    return []


def _is_of_this_folder(data_dir: Path) -> bool:
    with suppress(KvError, LocalError):
        return target.find_directory(config=None, data_dir=None).resolve() == data_dir.resolve()
    return False


def _without_secrets(addresses: tuple[str, ...]) -> str:
    """Return the value of --address, or a placeholder for a URL with options, which may include a token."""
    url = target.selected_url(addresses, config=None, data_dir=None)
    return "URL" if url and url.options else ",".join(addresses)
