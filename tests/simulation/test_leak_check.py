"""The simulator's leak check knows every counter of the server, and notices each kind of leak."""

from __future__ import annotations

import ast
import asyncio
from collections.abc import Callable
from functools import cache
from pathlib import Path

import pytest
from simulation.small import inside, serving

import kvclient
import kvnode
from kvnode.testing.simulation.world import SimHost, SimWorld
from scripts.harness.simulator import leak_check
from scripts.harness.simulator.accounts import BALANCED, OTHER_COUNTERS, RETURNED
from scripts.harness.simulator.violation import Violation

pytestmark = [pytest.mark.patches, pytest.mark.slow]
ACCOUNTS = {f"{kind}.{name}" for kind, names in RETURNED.items() for name in names.split()} | BALANCED.keys()


@cache
def attributes() -> tuple[set[str], set[str]]:
    """Return the attributes that the server's classes assign, and those of them that they decrement."""
    root = Path(kvnode.__file__).parent
    assigned, decremented = set(), set()
    for path in (*root.glob("server/**/*.py"), root / "core/hint_queue.py", root / "core/paxos/register.py"):
        for kind in (each for each in ast.parse(path.read_text("utf-8")).body if isinstance(each, ast.ClassDef)):
            for node in ast.walk(kind):
                if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
                    assigned.add(f"{kind.name}.{node.attr}")
                elif isinstance(node, ast.AugAssign) and isinstance(node.op, ast.Sub):
                    target = node.target.value if isinstance(node.target, ast.Subscript) else node.target
                    if isinstance(target, ast.Attribute) and ast.unparse(target.value) == "self":
                        decremented.add(f"{kind.name}.{target.attr}")
    return assigned, decremented


def test_every_counter_that_the_server_decrements_is_checked() -> None:
    missing = attributes()[1] - ACCOUNTS - OTHER_COUNTERS.keys()
    assert not missing, "add these to a table in scripts/harness/simulator/accounts.py"


def test_every_account_exists() -> None:
    """The check would silently skip the accounts of a renamed class."""
    elsewhere = {"CachedRegister.pins"}
    assert (ACCOUNTS | OTHER_COUNTERS.keys()) - attributes()[0] == elsewhere


def drop_index(host: SimHost) -> None:
    for name, _ in list(host.engine.scan_meta("due/")):
        host.engine.remove_meta(name, sync=False, callback=None)


def add_entry(host: SimHost) -> None:
    key = host.node.view.of(b"default\0gone").prefix + b"default\0gone"
    host.node.background.purge.index.add(key, host.clock.wall_ms() + 10**9)
    host.node.background.purge.index.flush(0)


LEAKS: dict[str, Callable[[SimHost], object]] = {
    "Resolver._running is 1": lambda host: setattr(host.node.background.resolver, "_running", 1),
    "Gaps.count is 7, but should be 0": lambda host: setattr(host.node.registers.gaps, "count", 7),
    "due index lacks a key": drop_index,
    "due index keeps an entry": add_entry,
}


@pytest.mark.parametrize("message", LEAKS)
@inside(serving)
async def test_a_leak_is_reported(world: SimWorld, message: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async with kvclient.connect(world.addresses) as kv:
        await kv.put("session", 1, ttl="3d")
    await asyncio.sleep(6)
    await leak_check.check_leaks(world.members, is_whole=True, extra_s=0)
    LEAKS[message](world.owners(b"default\0session")[0])
    await asyncio.sleep(0.1)
    monkeypatch.setattr(leak_check, "SETTLE_S", 1.0)
    with pytest.raises(Violation, match=message):
        await leak_check.check_leaks(world.members, is_whole=True, extra_s=0)
