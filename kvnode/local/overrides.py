"""What the user has asked of a running local cluster through commands, instead of through its cluster file.

Suppose that the file has no `w`, and the user runs `kvnode up -w 2`. The user has then asked for W=2, until the file
gets another `w`, or until `apply` or the next `up` takes the file as it is.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any

from kvclient.wire.stores import MAJORITY
from kvnode.config import DEFAULT_STORE, Config
from kvnode.local.replication import Replication

_MAJORITY_NUMBER = 0
"""Stands for "majority" in `Overrides.quorums`, which the state file holds as numbers."""


@dataclass(frozen=True, slots=True)
class Overrides:
    """The requests that take precedence over the cluster file. The supervisor keeps them in its state file."""

    quorums: dict[str, tuple[int, int]] = field(default_factory=dict)
    """For each of `--replicas`, `-w` and `-r` that was given: the file's value at the start, and the option's."""
    stores: tuple[str, ...] = ()
    """The stores of `--store`."""
    nodes: tuple[str, ...] = ()
    """The nodes that `--nodes`, `join`, `leave` or `replace` has added or removed."""
    data_dir: str = ""
    """The file's resolved `data_dir` at the start.

    The cluster may run in another directory. If the file still has this value, an option has chosen that directory;
    otherwise the file was edited.
    """

    def replication(self, file: Config) -> Replication:
        """Return the options for N, W and R that differ from `file`, and that no edit of it has superseded."""
        default = file.stores[DEFAULT_STORE]
        lasting: dict[str, Any] = {}
        for key, (in_file, given) in sorted(self.quorums.items(), reverse=True):  # `w` comes before `r`
            is_unedited = _as_number(getattr(default, key)) == in_file
            if key == "r" and default.w != MAJORITY:
                # A number for `w` changes the default of `r`, which is no edit of it, and rules out "majority".
                has_new_default = in_file == _MAJORITY_NUMBER and default.r == 1
                is_possible = given != _MAJORITY_NUMBER or "w" in lasting
                is_unedited = (is_unedited or has_new_default) and is_possible
            if is_unedited and given != in_file:
                lasting[key] = MAJORITY if given == _MAJORITY_NUMBER else given
        return Replication(**lasting)

    def applied_to(self, file: Config, running: Config) -> Config:
        """Return what the user has asked for in all. `running` has the cluster's present nodes."""
        members = {node.id for node in running.nodes}
        listed = {node.id for node in file.nodes}
        kept = [node for node in file.nodes if node.id in members or node.id not in self.nodes]
        added = [node for node in running.nodes if node.id in self.nodes and node.id not in listed]
        # No node is left if commands have removed all that the file lists, and it no longer lists those that run.
        nodes = (*kept, *added) or file.nodes
        asked = replace(self._with_stores(file), nodes=nodes)
        # Even without options, `Replication` lowers N, W and R to fit a cluster from which nodes were removed.
        return self.replication(file).applied_to(asked) if self.quorums or self.nodes else asked

    def for_reload(self, file: Config) -> Config:
        """Return `file` with the stores, W and R of the options. A reload cannot change the nodes or N."""
        return replace(self.replication(file), replicas=None).applied_to(self._with_stores(file))

    def _with_stores(self, file: Config) -> Config:
        stores = {name: file.stores[DEFAULT_STORE].inherited_by(name) for name in self.stores}
        return replace(file, stores={**stores, **file.stores})

    def options(self, file: Config) -> list[str]:
        """Return the options that the next `kvnode up` needs to keep these requests."""
        stores = [f"--store={name}" for name in self.stores if name not in file.stores]
        return [*self.replication(file).options(), *stores]

    def with_nodes(self, names: set[str]) -> Overrides:
        """Return these requests after a command has added or removed the nodes `names`."""
        return replace(self, nodes=tuple(sorted(names.union(self.nodes))))

    def on_top_of(self, earlier: Overrides) -> Overrides:
        """Return these requests together with `earlier` ones, which a start from the saved configuration keeps."""
        stores = tuple(dict.fromkeys((*earlier.stores, *self.stores)))
        return replace(self, quorums=earlier.quorums | self.quorums, stores=stores).with_nodes(set(earlier.nodes))

    def after_reload(self, file: Config, *, keeps_w_and_r: bool) -> Overrides:
        """Return what is left after a reload of `file`, whose edits of W, R and the stores end the options for them."""
        lasting = {"replicas", *self.replication(file).given}
        quorums = {key: values for key, values in self.quorums.items() if keeps_w_and_r or key in lasting}
        return replace(self, quorums=quorums, stores=tuple(name for name in self.stores if name not in file.stores))

    def after_apply(self) -> Overrides:
        """Return what is left after `kvnode apply`."""
        return Overrides(data_dir=self.data_dir)


NO_OVERRIDES = Overrides()


def of_options(file: Config, resized: Config | None, replication: Replication, stores: tuple[str, ...]) -> Overrides:
    """Return the requests in the options of `kvnode up`. With `--nodes`, `resized` is the cluster that starts."""
    default = file.stores[DEFAULT_STORE]
    quorums = {key: (_as_number(getattr(default, key)), _as_number(given)) for key, given in replication.given.items()}
    added_or_removed = {node.id for node in file.nodes} ^ {node.id for node in (resized or file).nodes}
    return Overrides(quorums, stores, data_dir=str(file.data_dir.resolve())).with_nodes(added_or_removed)


def _as_number(size: int | str) -> int:
    return size if isinstance(size, int) else _MAJORITY_NUMBER
