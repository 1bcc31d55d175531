"""Check that a node has returned what it had reserved, once a run has settled.

A leak gives no wrong result at first. A slot that the purge never returns stops it only after 64 such leaks, which no
run lasts for. The check therefore looks inside each node:

- Every account in `accounts` is back at zero, or equals the sum of what it counts.
- The due index has an entry for each key that needs one, and none for another node's key (`due_check`).
- The disk has no hint or delta that the node has forgotten, and no row of another node's key.

An idle node still works now and then, for example when it compares Merkle trees. So each account must be right at some
moment within `SETTLE_S`, and a leaked one never is. The check must precede any restart, which would hide the leak.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

from kvnode.core.model.row_key import name_of
from kvnode.server.coordinator.hints import store as hint_store
from kvnode.server.net.connection import SocketLink
from kvnode.server.storage import row_delta
from kvnode.testing.simulation.world import SimHost
from scripts.harness.simulator import due_check
from scripts.harness.simulator.accounts import BALANCED, RETURNED
from scripts.harness.simulator.violation import fail_check

SETTLE_S: Final = 100.0
"""An expired value may wait for its batch for 90 s (R95)."""
_POLL_S: Final = 0.13
"""This is no multiple of a node's tick, so that periodic work is seen in different phases."""
_PRODUCT: Final = ("kvnode.server.", "kvnode.core.")

Probe = Callable[[], str]
"""Describes what is wrong with one account now, or returns ""."""


def components(node: object) -> Iterator[Any]:
    """Yield each of the product's objects that a node holds, directly or in containers."""
    seen, found = {id(node)}, deque([node])
    while found:
        each = found.popleft()
        if isinstance(each, dict):
            held = list(each.values())
        elif isinstance(each, list | deque | set):
            held = list(each)
        else:
            yield each
            names = [*getattr(each, "__dict__", ()), *getattr(each, "__slots__", ())]
            held = [getattr(each, name, None) for name in names]
        for value in held:
            if id(value) not in seen and (isinstance(value, dict | list | deque | set) or _is_component(value)):
                seen.add(id(value))
                found.append(value)


def _is_component(value: object) -> bool:
    if isinstance(value, SocketLink):
        return value.is_open  # a closed link keeps what it could not send
    return type(value).__module__.startswith(_PRODUCT) and not isinstance(value, tuple)


async def check_leaks(hosts: list[SimHost], *, is_whole: bool, extra_s: float) -> None:
    """Raise Violation if a node keeps something. Unless the cluster `is_whole`, work may rightly wait for a node."""
    loop = asyncio.get_running_loop()
    end_s = loop.time() + SETTLE_S + extra_s
    probes = [(host, *probe) for host in hosts for probe in _probes(host, is_whole=is_whole)]
    while probes := [(host, check, probe) for host, check, probe in probes if host.is_serving and probe()]:
        if loop.time() > end_s:
            first = probes[0][1]
            fail_check(first, "; ".join(f"{host.name}: {probe()}" for host, check, probe in probes if check == first))
        await asyncio.sleep(_POLL_S)


def _probes(host: SimHost, *, is_whole: bool) -> Iterator[tuple[str, Probe]]:
    for component in components(host.node):
        kind = type(component).__name__
        for name in RETURNED.get(kind, "").split() if is_whole else ():
            yield "node does not return what it reserved", partial(_kept, component, name)
        for account, count in BALANCED.items():
            if account.startswith(f"{kind}."):
                yield "counter does not match what it counts", partial(_unbalanced, component, account, count)
    if is_whole:
        yield "expired value is never freed", partial(due_check.unfreed_values, host)
        yield "due index lacks a key", partial(due_check.missing_entries, host)
        yield "due index keeps an entry", partial(due_check.needless_entries, host)
        yield "disk keeps what the node has dropped", partial(_left_on_disk, host)


def _kept(component: object, name: str) -> str:
    value = getattr(component, name)
    is_zeros = isinstance(value, dict) and all(type(each) is int and each == 0 for each in value.values())
    return f"{type(component).__name__}.{name} is {value!r:.200}" if value and not is_zeros else ""


def _unbalanced(component: object, account: str, count: Callable[[Any], int]) -> str:
    counter, actual = getattr(component, account.partition(".")[2]), count(component)
    return "" if counter == actual else f"{account} is {counter}, but should be {actual}"


def _left_on_disk(host: SimHost) -> str:
    engine, node = host.engine, host.node
    left = [name for name, _ in engine.scan_meta(hint_store.PREFIX)]
    left += [
        name
        for name, _ in engine.scan_meta(row_delta.PREFIX)
        if row_delta.key_of(name) not in node.registers.deltas.held
    ]
    left += [f"the row {name_of(key)!r}" for key, _ in engine.scan(b"", b"\xff\xfe") if not node.view.owns(key)]
    return ", ".join(map(ascii, left))
