"""Runs any scenario with hash tags in all of its stores (R162).

The workloads and checkers derive much from the names of their keys, so those stay as they are. The definition of a tag
is replaced instead: it is a key's first character. Every key then has a tag, and so has every prefix but the empty one.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from kvclient.net.routing import router, routing_table
from kvclient.wire import values
from kvnode.server.cluster import view
from scripts.harness.simulator.patching import Patcher
from scripts.harness.simulator.scenario import Scenario


def with_tags(scenario: Scenario) -> Scenario:
    """Give the scenario's stores hash tags, and let its last change of a store's type change that setting instead."""
    settings = scenario.settings
    if settings and settings[-1].what == "retype":
        settings = (*settings[:-1], replace(settings[-1], what="retag"))
    return replace(scenario, cluster=replace(scenario.cluster, has_tags=True), settings=settings)


@contextmanager
def first_character_tags(*, is_on: bool) -> Iterator[None]:
    """Replace the definition of a tag in the nodes and the clients, except where a mutant has replaced it."""
    with Patcher() as patch:
        for module in (view, router, routing_table) if is_on else ():
            if module.tag_name is values.tag_name:
                patch.setattr(module, "tag_name", _first_character)
        yield


def _first_character(name: bytes) -> bytes:
    store, zero, key = name.partition(b"\0")
    return key and store + zero + key[:1]
