"""What `kvnode up` prints once each process serves or has failed: the failures first, then the cluster as it runs."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from kvclient import ConfigError
from kvclient.net.addressing import socket_owners
from kvclient.wire.stores import MAJORITY
from kvnode.config import DEFAULT_STORE, Config, StoreConfig, store_tables
from kvnode.local import discovery, edits, plan, statefile
from kvnode.tools.admin import in_effect, output, pending_edits, probe, store_summary, target
from kvnode.util import accounts
from kvnode.util.sanitize import sanitize_line


class StartReport:
    """The report of one start. Create it before the start, which replaces the configuration of the previous one."""

    def __init__(self, planned: Config, config: Path | None, data_dir: Path | None, *, is_restored: bool) -> None:
        """`config` and `data_dir` are the options that have selected the `planned` cluster."""
        self.directory = _shortened(planned.data_dir)
        self._planned = planned
        self._config = config
        self._data_dir = data_dir
        self._before = plan.last_served(planned.data_dir)
        # Nodes that were started one by one have data, but no saved configuration.
        has_data = any(os.path.exists(planned.data_dir / node.id) for node in planned.nodes)
        self._is_empty = self._before is None and not has_data and not is_restored
        self._warnings: list[str] = []
        if planned.security.clients == "local" and socket_owners.find_lookup() is None:
            self.add_warning(accounts.CANNOT_TELL)

    def add_warning(self, warning: str) -> None:
        """Add a warning, which is printed if any process is running."""
        self._warnings.append(warning)

    async def print(self, reply: Mapping[str, Any], warn: Callable[[str], None], *, with_settings: bool = True) -> bool:
        """Print the report for the supervisor's status `reply`, and return whether any process is running.

        `warn` gets each warning. Any lines after its first are quoted from a log.
        """
        children = statefile.parse_children(reply)
        for child in sorted(children, key=lambda child: child.state != "down"):  # the others may only wait for those
            if child.state != "serving":
                warn(_describe_failure(child.id, reply["last_words"].get(child.id, "")))
        running = {child.id for child in children if child.pid}
        effect = None
        if running and with_settings:  # before the table, after which a script may use or stop the cluster
            with suppress(ConfigError, statefile.LocalError):  # the directory is gone, which the supervisor reports
                # Nodes that have only just started may be busy.
                effect = await in_effect.ask(self._planned.data_dir, settle=True, timeout_s=probe.CHANGE_TIMEOUT_S)
        rows = [(child.id, child.state, child.address, child.pid or "-") for child in children]
        output.try_echo(output.table(("node", "state", "address", "pid"), rows))
        if not running:
            output.try_echo(f"no node of the cluster in {self.directory} could be started")
            return False
        warnings = [*self._warnings, *self._data_left_behind(), *self._other_selection()]
        if effect is not None:
            warnings += self._print_settings(effect)
        for name, url in reply.get("metrics", {}).items():
            if name in running:
                output.try_echo(f"metrics of {name}: {url}")
        if reply.get("page"):
            output.try_echo(f"live page: {reply['page']}")
        output.try_echo(f"{'new, empty ' if self._is_empty else ''}cluster in {self.directory}")
        output.try_echo(f"logs in {self.directory / statefile.LOGS}")
        for warning in warnings:
            warn(sanitize_line(warning))
        return True

    def _print_settings(self, effect: in_effect.InEffect) -> list[str]:
        """Print the settings that the nodes use, and return a message for each kind that is not as it was asked for."""
        directory = self._planned.data_dir
        if not effect.unknown:
            changes = edits.of_stores(self._before, self._planned, effect.config) if self._before else []
            stores = store_tables.to_welcome(effect.config.stores)
            if self._before:
                changes += _new_majorities(self._before.stores[DEFAULT_STORE], effect.config.stores[DEFAULT_STORE])
            warnings = [f"warning: {warning}" for warning in store_summary.quorum_warnings(stores)]
            quorums = map(output.advised, store_summary.quorum_lines(stores))
            output.try_echo(output.paragraphs([*changes, *quorums, *warnings]))
        return pending_edits.messages(effect, pending_edits.user_file(directory, self._config, self._data_dir))

    def _other_selection(self) -> Iterator[str]:
        if elsewhere := target.variable_elsewhere(self._planned):
            yield (
                f"KVNODE_URL {elsewhere}, and programs and most commands follow it: to use this cluster,"
                f" unset it, or set it to kvnode://{self._planned.nodes[0].address}"
            )

    def _data_left_behind(self) -> Iterator[str]:
        if not self._is_empty or self._data_dir is not None:
            return
        if former := discovery.former_directory(plan.origin(self._config), self._planned.data_dir):
            yield (
                f"[cluster] data_dir has changed, and the earlier data is still in {_shortened(former)}: to use it,"
                f" stop this cluster, and put that directory in the place of {self.directory}"
            )


def _new_majorities(was: StoreConfig, now: StoreConfig) -> Iterator[str]:
    for call, key in (("write", "w"), ("read", "r")):
        if (getattr(was, key), getattr(now, key)) == (1, MAJORITY):
            yield f"a default {call} now waits for a majority; `kvnode up -{key} 1` waits for one replica"


def _describe_failure(name: str, log_tail: str) -> str:
    """Return why a process does not serve, which is the last line of its log, and then the lines before that."""
    if not log_tail:
        return f"{name} is not serving and logged nothing"
    earlier, _, cause = log_tail.rpartition(f"\n  {name}| ")
    return f"{name} is not serving: {cause}{earlier}"


def _shortened(directory: Path) -> Path:
    """Return `directory` relative to the current one if it lies below that."""
    with suppress(ValueError, FileNotFoundError):
        if not str(relative := directory.relative_to(Path.cwd())).startswith(("~", "$")):  # not the home directory
            return relative
    return directory
