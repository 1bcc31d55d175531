"""R37: a replica ages a late write by the `gc_grace` of that write's store, whatever the other stores have."""

from __future__ import annotations

import pytest
from support.fixed_schedules import applied, catch
from support.world import World, name_of

from kvnode.config import StoreConfig
from kvnode.server import messages as m


@pytest.mark.parametrize("is_hinted", [False, True])
@pytest.mark.parametrize("short", ["default", "other"])
def test_a_late_write_arrives_only_in_the_store_with_the_long_grace(short: str, is_hinted: bool) -> None:
    default, other = (StoreConfig(name, gc_grace_s=8 if name == short else 3600) for name in ("default", "other"))
    world = World(3, store=default, other_stores=(other,))
    if is_hinted:
        world.cut(0, 1)
    else:
        delayed = catch(world, m.Entry, m.Hints, target=1)
    names = {store: name_of("k", store) for store in ("default", "other")}
    for name in names.values():
        applied(world, world.request(0, m.Write, name, 1, 500, b"\0v", 0, b"", b""))
    world.run(9.0)
    if is_hinted:
        world.reconnect(0, 1)
    else:
        delayed.release()
    world.run(2.0)
    node = world.hosts[1].node
    stored = {store for store, name in names.items() if node.registers.known(node.view.of(name).prefix + name).overlay}
    assert stored == names.keys() - {short}
