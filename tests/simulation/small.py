"""Test helpers: a small simulated cluster, and clients that make a single call."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from dataclasses import replace
from functools import wraps
from inspect import Signature, signature
from typing import Any

import kvclient
from kvnode.config import Config, StoreConfig, local
from kvnode.testing.simulation.world import SimWorld

CONFIG = replace(local(3), partitions=4)
DYNAMO = replace(CONFIG, stores={"default": StoreConfig(w=1)})
"""A cluster whose default puts and deletes are eventual writes with one copy (R256)."""
ONE_READ = replace(CONFIG, stores={name: replace(store, r=1) for name, store in CONFIG.stores.items()})
"""A cluster whose default writes are strong, and whose default reads ask one replica (R265)."""
VOLATILE = replace(CONFIG, stores={"default": StoreConfig(durability="os")})


def start_world(config: Config = CONFIG) -> SimWorld:
    """Return a world whose nodes have been started but may not be serving yet."""
    world = SimWorld(1, config)
    for index in range(len(config.nodes)):
        world.start(index)
    return world


def serving(config: Config = CONFIG) -> SimWorld:
    """Return a world whose nodes are serving."""
    world = start_world(config)
    world.run(world.serving())
    return world


def serving_dynamo() -> SimWorld:
    """Return a serving world whose default store has `w = 1`."""
    return serving(DYNAMO)


def run(made: Any, main: Coroutine[Any, Any, Any]) -> Any:
    """Run `main` in `made`, a world or a similar object with `run` and `close`, and then close it."""
    try:
        return made.run(main)
    finally:
        made.close()


def inside(make: Callable[..., Any]) -> Callable[[Callable[..., Coroutine[Any, Any, None]]], Callable[..., None]]:
    """Return a decorator that runs an async test on virtual time, in the world that `make` returns.

    The test receives the world as its first argument. If the test has a `seed` parameter, `make` receives that too.
    """

    def decorate(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
        @wraps(test)
        def on_virtual_time(**arguments: Any) -> None:
            made = make(arguments["seed"]) if "seed" in arguments else make()
            run(made, test(made, **arguments))

        _, *others = signature(test).parameters.values()
        # the arguments that pytest supplies
        on_virtual_time.__signature__ = Signature(others)  # type: ignore[attr-defined]
        return on_virtual_time

    return decorate


async def put(world: SimWorld, key: str, value: object) -> None:
    """Make a strong write from a new client."""
    async with kvclient.connect(world.addresses) as kv:
        await kv.put(key, value, consistency="strong")


async def read(world: SimWorld, key: str) -> object:
    """Make a strong read from a new client. Return the value, or None if the key is absent."""
    async with kvclient.connect(world.addresses) as kv:
        item = await kv.get(key, consistency="strong")
        return None if item is None else item.value
