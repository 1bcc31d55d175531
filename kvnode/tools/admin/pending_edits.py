"""Say which edits of the user's cluster file are not in effect in a local cluster, and what applies them.

`kvnode up` runs the nodes on a copy of the file, and each command copies only some settings to it. So `up`, `restart`,
`reload`, `plan`, `apply` and `status` all end with the answer of `not_in_effect`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from kvclient import ConfigError
from kvnode import config as configuration
from kvnode.config import DEFAULT_STORE, Config, NodeConfig, store_tables
from kvnode.config.cluster import canonical_address
from kvnode.local import discovery, edits, plan, saved_config, statefile
from kvnode.tools.admin import output
from kvnode.tools.admin.file_differences import RELOAD_OBSTACLES, some
from kvnode.util import shell

_LISTED_MAX = 8


class Pending(NamedTuple):
    """Edits of one kind that are not in effect."""

    message: str
    is_shown_by_plan: bool = False
    """Whether they concern the ring or the stores, which `plan`, `apply` and `status` compare with the nodes' own."""


def not_in_effect(path: Path, file: Config, running: Config) -> Iterator[Pending]:
    """Yield the differences between `file`, the user's cluster file at `path`, and the `running` configuration."""
    where: list[object] = [] if path.resolve() == plan.DEFAULT_CONFIG.resolve() else ["--config", path]
    where_to_stop = where
    if file.data_dir.resolve() != running.data_dir.resolve():
        where_to_stop = ["--data-dir", running.data_dir]
        where = ["--config", path, *where_to_stop]

    old_names = renamed(file.nodes, {node.id: (node.host, node.port) for node in running.nodes})
    impossible = list(_impossible(file, running, old_names))
    yield from map(Pending, impossible)
    # The commands below would refuse such a file. They are still named, so that no edit goes unmentioned.
    later = " once the file is corrected" if impossible else ""
    file = replace(file, nodes=tuple(replace(node, id=old_names.get(node.id, node.id)) for node in file.nodes))

    if changes := [*_ring_changes(file, running), *edits.of_stores(running, file)]:
        listed, apply = some(changes, _LISTED_MAX), shell.command("apply", *where)
        yield Pending(f"the cluster file has settings that are not in effect ({listed}): run {apply}{later}", True)
    if omitted := sorted({node.id for node in running.nodes} - {node.id for node in file.nodes}):
        listed, leave = some(omitted, _LISTED_MAX), shell.command("leave", "NODE", *where)
        yield Pending(f"the cluster file omits members ({listed}): add them to it, or remove each with {leave}", True)
    keys = running.restart_keys(replace(file, cluster_name=running.cluster_name))
    if keys:
        down, up = shell.command("down", *where_to_stop), shell.command("up", *where)
        yield Pending(
            f"the cluster file has edits that need a restart of the whole cluster ({some(keys, _LISTED_MAX)}):"
            f" run {down} and {up}{later}"
        )
    if file.users != running.users and RELOAD_OBSTACLES.isdisjoint(keys):
        reload = shell.command("reload", *where)
        yield Pending(f"the cluster file has other users than those in effect: run {reload}{later}")


def renamed(nodes: Sequence[NodeConfig], members: Mapping[str, tuple[str, int]]) -> dict[str, str]:
    """Map the id of each new node to that of the member whose address it has, if `nodes` omits that member."""
    listed = {node.id for node in nodes}
    omitted = {canonical_address(*address): name for name, address in members.items() if name not in listed}
    new = {node.id: canonical_address(node.host, node.port) for node in nodes if node.id not in members}
    return {name: omitted[address] for name, address in new.items() if address in omitted}


def describe_renames(old_names: Mapping[str, str]) -> str:
    """Return the message for the result of `renamed`."""
    listed = some([f"{old} -> {new}" for new, old in old_names.items()], _LISTED_MAX)
    return f"a node cannot be renamed ({listed}): restore its id in the cluster file, or give the new node another port"


def _impossible(file: Config, running: Config, old_names: Mapping[str, str]) -> Iterator[str]:
    if old_names:
        yield describe_renames(old_names)
    fixed = {"name": (running.cluster_name, file.cluster_name), "partitions": (running.partitions, file.partitions)}
    for key, (was, now) in fixed.items():
        if was != now:
            yield (
                f"[cluster] {key} cannot change from {was} to {now}: restore it in the cluster file, or restore a"
                " backup into a new cluster"
            )


def _ring_changes(file: Config, running: Config) -> Iterator[str]:
    members = {node.id: node for node in running.nodes}
    for node in file.nodes:
        if (member := members.get(node.id)) is None:
            yield f"[[nodes]] {node.id} is added"
        else:
            yield from _changes(f"[[nodes]] {node.id}", member, node, ("zone", "weight"))
    for name, store in file.stores.items():
        before = running.stores.get(name, running.stores[DEFAULT_STORE])
        changes = _changes("", before, store, store_tables.RING_KEYS)
        # A store that changes as the default store does would only repeat its lines.
        shared = _changes("", running.stores[DEFAULT_STORE], file.stores[DEFAULT_STORE], store_tables.RING_KEYS)
        if name == DEFAULT_STORE or changes != shared:
            yield from (f"[stores.{name}]{change}" for change in changes)


def _changes(heading: str, before: object, after: object, keys: Sequence[str]) -> list[str]:
    values = ((key, getattr(before, key), getattr(after, key)) for key in keys)
    return [f"{heading} {key}: {was!r} -> {now!r}" for key, was, now in values if was != now]


def of_cluster(
    directory: Path,
    config: Path | None,
    data_dir: Path | None,
    with_options: Callable[[Config], Config] = lambda file: file,
) -> list[Pending]:
    """Return `not_in_effect` for the cluster in `directory`, which the options `config` and `data_dir` selected.

    `with_options` overrides the file's settings as the command's other options did.
    """
    is_guessed = saved_config.is_saved_copy(config) if config else data_dir is not None
    path = discovery.origin(directory) if is_guessed else config or plan.DEFAULT_CONFIG
    if path is None or not path.is_file() or saved_config.is_saved_copy(path):
        return []
    # The command has done its work, and must not fail now.
    with suppress(ConfigError, statefile.LocalError):
        # If the file is as it was at the start, any difference comes from options such as `up -w 2`, or from `join`.
        if (state := statefile.load(directory)) and state.settled_digest == statefile.digest(path) != "":
            return []
        running = saved_config.load(directory / statefile.CONFIG_FILE)
        try:
            file = configuration.load(path)
        except ConfigError as error:
            return [Pending(f"the cluster file is invalid, so no edit of it is in effect ({error})")]
        # The folder in which `up --data-dir` ran may have the file of another cluster.
        if not is_guessed or {node.address for node in file.nodes} & {node.address for node in running.nodes}:
            return list(not_in_effect(path, with_options(file), running))
    return []


def note_other_data_dir(config: Path | None, data_dir: Path | None) -> None:
    """Print a notice if the cluster file's nodes run in a directory other than its `data_dir`.

    Commands look for the cluster in `data_dir`. After an edit of it they find none, and so compare no edits.
    """
    path = config or plan.DEFAULT_CONFIG
    if data_dir is not None or not path.is_file() or saved_config.is_saved_copy(path):
        return
    with suppress(ConfigError, statefile.LocalError):
        file = configuration.load(path)
        if statefile.is_supervised(file.data_dir):
            return
        directory = discovery.listening_on({(node.host, node.port) for node in file.nodes})
        if directory and discovery.origin(directory) == path.resolve():
            output.notice(
                f"[cluster] data_dir is not in effect, because the cluster runs in {directory}: pass that as"
                f" --data-dir, or run {statefile.down_command(directory)}, move the directory to {file.data_dir}"
                " and start the cluster again"
            )
