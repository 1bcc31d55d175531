"""The states that a replica can hold for one key, for the tests that compare a shortcut with its general path.

All states come from one history of the key, of which each replica has seen a different part:

    two eventual puts, strong put 1, eventual writes on top of it, strong put 2, a transaction, a delete, and its purge
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cache

from support.fixed_schedules import catch
from support.world import Call, World

from kvclient.wire.values import NO_BALLOT, TOMBSTONE, Ballot, Version, body_pack
from kvnode.core.model.hlc import timestamp_from_ms
from kvnode.core.model.record import EMPTY_KEY_STATE, Entry, KeyState, Record, entry_make
from kvnode.core.model.version import ballot_make, version_eventual, version_strong, version_successor
from kvnode.server import messages as m

NOW_MS = World(1).now_ms()
"""The time at which every world starts."""
_PAST_MS = NOW_MS - 5000
_LATER_MS = NOW_MS + 3_600_000


def ballot(number: int) -> Ballot:
    return ballot_make(timestamp_from_ms(_PAST_MS + number), 5, 1, number)


def _record(version: Version, value: bytes | None, expires_ms: int = 0, table: bytes = b"") -> Record:
    return Record(body_pack(version, expires_ms, _PAST_MS, TOMBSTONE if value is None else b"\0" + value), table)


def _entry(base: int, number: int, value: bytes | None, expires_ms: int = 0) -> Entry:
    version = version_eventual(ballot(base) if base else NO_BALLOT, timestamp_from_ms(_PAST_MS + number), 7)
    return entry_make(_record(version, value, expires_ms).body, absent=not base)


def _committed(number: int, record: Record) -> KeyState:
    return EMPTY_KEY_STATE._replace(promised=ballot(number), committed_ballot=ballot(number), committed=record)


def _proposed(state: KeyState, number: int, record: Record) -> KeyState:
    return state._replace(promised=ballot(number), accepted_ballot=ballot(number), accepted=record)


def commit_transaction(world: World) -> bytes:
    """Commit a transaction, and return the deduplication table of a key that still has its intent."""
    primary = next(key for key in map(str, range(50)) if world.owners(key)[0] != world.owners("locked")[0])
    resolutions = catch(world, m.ResolveIntent)
    call = world.transact({primary: b"", "locked": b"from the transaction"}, sequence=1)
    world.run(0.1)
    resolutions.stop()
    assert call.kind is m.Committed
    return world.register(world.owners("locked")[0], "locked").latest.committed.dedup_table


def make_states(intent: bytes) -> dict[str, KeyState]:
    """Return the states by name. `intent` is a result of `commit_transaction`."""
    one, two = (_record(version_strong(ballot(number), 0), b"%d" % number) for number in (10, 20))
    expired = _record(version_strong(ballot(30), 0), b"brief", _PAST_MS + 100)
    renewed = _record(version_successor(expired.version), b"brief", _LATER_MS)
    tombstone = _record(version_strong(ballot(50), 0), None)
    first, second, deleted = _committed(10, one), _committed(20, two), _committed(50, tombstone)
    settled = _committed(60, tombstone)._replace(settled=True)
    return {
        "absent": EMPTY_KEY_STATE,
        "eventual put": EMPTY_KEY_STATE._replace(overlay=_entry(0, 1, b"a")),
        "later eventual put": EMPTY_KEY_STATE._replace(overlay=_entry(0, 2, b"b", _LATER_MS)),
        "put 1 proposed": _proposed(EMPTY_KEY_STATE, 10, one),
        "put 1": first,
        "put 1, eventual put": first._replace(overlay=_entry(10, 11, b"c")),
        "put 1, eventual delete": first._replace(overlay=_entry(10, 12, None)),
        "put 1, expired eventual put": first._replace(overlay=_entry(10, 13, b"d", _PAST_MS + 100)),
        "put 1, put 2 proposed": _proposed(first, 20, two),
        "put 1, eventual put on put 2": first._replace(overlay=_entry(20, 21, b"e")),
        "put 2": second,
        "put 2 proposed again": _proposed(second, 22, two),
        "put 2 chosen again": _committed(22, two),
        "intent proposed": _proposed(second, 25, Record(two.body, intent)),
        "intent": _committed(25, Record(two.body, intent)),
        "expired": _committed(30, expired),
        "renewal proposed": _proposed(_committed(30, expired), 40, renewed),
        "renewed": _committed(40, renewed),
        "delete proposed": _proposed(second, 50, tombstone),
        "deleted": deleted,
        "deleted, eventual put": deleted._replace(overlay=_entry(50, 51, b"f")),
        "settled": settled,
        "settled, eventual put": settled._replace(overlay=_entry(0, 61, b"g")),
    }


@cache
def states() -> dict[str, KeyState]:
    """Return the states for a test that needs no transaction to be resolved."""
    return make_states(commit_transaction(World()))


def may_coexist(names: Sequence[str]) -> bool:
    """Return whether replicas can have these states. A tombstone is settled only after all of them have it (R35)."""
    is_purging = any(name.startswith("settled") for name in names)
    return not is_purging or all(name.startswith(("settled", "absent")) or name == "deleted" for name in names)


def install(world: World, key: str, held: Sequence[KeyState]) -> None:
    """Give the first nodes the states `held` for a new key, as if they had received them since their start."""
    row_key = world.row_key(key)
    for host, state in zip(world.hosts, held, strict=False):
        registers = host.node.registers
        register = registers.get(row_key)
        register.latest = register.durable = state
        register.promised = max(register.promised, state.promised)
        if state != EMPTY_KEY_STATE:
            host.engine.put(row_key, state, sync=True, callback=None)


def finish(world: World, calls: Iterable[Call]) -> None:
    """Run until all `calls` have their replies."""
    calls = list(calls)
    world.run(6.0, until=lambda: all(call.reply is not None for call in calls))
