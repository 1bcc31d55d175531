"""N, W and R as options of a local cluster, which take precedence over its cluster file."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

from kvclient.errors import ConfigError
from kvclient.wire.stores import MAJORITY
from kvnode.config import DEFAULT_STORE, Config, StoreConfig
from kvnode.config.schema import read_table
from kvnode.config.stores import default_r


@dataclass(frozen=True, slots=True)
class Replication:
    """The values of `--replicas`, `-w` and `-r`. None keeps the configured value.

    Raises ConfigError if a value is out of range.
    """

    replicas: int | None = None
    w: int | str | None = None
    r: int | str | None = None

    def __post_init__(self) -> None:
        read_table(StoreConfig, self.given, "the option")

    @property
    def given(self) -> dict[str, Any]:
        """The values that are set, by their keys in a store's table."""
        values = {"replicas": self.replicas, "w": self.w, "r": self.r}
        return {key: value for key, value in values.items() if value is not None}

    def options(self) -> list[str]:
        """Return the values as arguments of `kvnode up`."""
        return [f"-{key}{value}" if len(key) == 1 else f"--{key}={value}" for key, value in self.given.items()]

    def applied_to(self, config: Config) -> Config:
        """Return `config` with these values. The caller must validate the result.

        A value applies to the default store, and to each store that shares the value that it replaces. An R above 1
        replaces both 1 and "majority", because either can be a store's default. Configured values are lowered as far as
        necessary: N to the number of nodes, and W and R to N. R follows a change between a number and "majority" for W,
        if it has its default. Raises ConfigError if R cannot be "majority".
        """
        default = config.stores[DEFAULT_STORE]

        def changed(store: StoreConfig) -> StoreConfig:
            given = {key: value for key, value in self.given.items() if getattr(store, key) == getattr(default, key)}
            replicas = given.get("replicas", min(store.replicas, len(config.nodes)))
            if replicas != store.replicas:
                store = store.with_quorums(replicas, q1=0, q2=0)
            w = given.get("w", store.w)
            if isinstance(self.r, int) and self.r > 1 and {store.r, default.r} == {1, MAJORITY}:
                given["r"] = self.r
            has_default_r = store.r == default_r({"w": store.w})
            r = given.get("r", default_r({"w": w}) if has_default_r else store.r)
            if r == MAJORITY and w != MAJORITY and store.name == DEFAULT_STORE:
                raise ConfigError(f"-r majority needs -w majority, but W is {w}; give both, or a number for -r")
            return replace(store, w=w, r=r)

        return replace(config, stores={name: changed(store) for name, store in config.stores.items()})


AS_CONFIGURED = Replication()
