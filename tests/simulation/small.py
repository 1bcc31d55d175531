"""Small worlds, for tests: three nodes that were started, and a client for one call."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from dataclasses import replace
from functools import wraps
from inspect import Signature, signature
from typing import Any

import kvclient
from kvnode.config import Config, StoreConfig, local
from kvnode.simulation.world import SimWorld

CONFIG = replace(local(3), partitions=4)
VOLATILE = replace(CONFIG, stores={"default": StoreConfig(durability="os")})


def start_world(config: Config = CONFIG) -> SimWorld:
    """Return a world whose nodes have been started."""
    world = SimWorld(1, config)
    for index in range(len(config.nodes)):
        world.start(index)
    return world


def serving(config: Config = CONFIG) -> SimWorld:
    """Return a world whose nodes serve."""
    world = start_world(config)
    world.run(world.serving())
    return world


def run(made: Any, main: Coroutine[Any, Any, Any]) -> Any:
    """Run something in a world, or in a part of one, and end that."""
    try:
        return made.run(main)
    finally:
        made.close()


def inside(make: Callable[..., Any]) -> Callable[[Callable[..., Coroutine[Any, Any, None]]], Callable[..., None]]:
    """Let a test be a coroutine that runs on virtual time inside what `make` returns, and is given that first.

    If the test takes a `seed`, `make` gets it as well.
    """

    def decorate(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
        @wraps(test)
        def on_virtual_time(**arguments: Any) -> None:
            made = make(arguments["seed"]) if "seed" in arguments else make()
            run(made, test(made, **arguments))

        _, *others = signature(test).parameters.values()
        on_virtual_time.__signature__ = Signature(others)  # type: ignore[attr-defined]  # what pytest is to give
        return on_virtual_time

    return decorate


async def put(world: SimWorld, key: str, value: object) -> None:
    """Put strongly, as a client of its own."""
    async with kvclient.connect(world.addresses) as kv:
        await kv.put(key, value, consistency="strong")


async def read(world: SimWorld, key: str) -> object:
    """Read strongly, as a client of its own; None: absent."""
    async with kvclient.connect(world.addresses) as kv:
        item = await kv.get(key, consistency="strong")
        return None if item is None else item.value
