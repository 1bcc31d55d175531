"""Every way to read a key returns what a read of the replicas' whole states returns (R20, R31, R201, R238).

Each case gives several keys the same states, and reads each key in another way. Only as many replicas are reachable as
the read needs, so all ways consult the same ones.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import product

import pytest
from property.replica_states import ballot, commit_transaction, finish, install, make_states, may_coexist, states
from support.fixed_schedules import catch
from support.world import Call, World, name_of

from kvclient.wire.values import NO_BALLOT, body_content, body_version
from kvnode.config import StoreConfig
from kvnode.core.model.crdt import counter_sum
from kvnode.core.model.record import EMPTY_KEY_STATE
from kvnode.core.paxos.quorum_read import Evidence, FastRead
from kvnode.core.paxos.register import (
    digest_greatest,
    digest_is_committed,
    digest_with_floor,
    digests_agree,
    digests_differ_only_in_floor,
    make_digest,
)
from kvnode.core.quorum import Quorums
from kvnode.core.read_quorum import covers, may_miss_strong_write, newest
from kvnode.server import messages as m
from kvnode.server.cluster.validation import holds_only
from kvnode.server.replica.cached_register import MISSED
from scripts.harness.simulator.shortcut_check import compare_digest

NAMES = list(states())
Held = tuple[str, ...]
"""The names of the states of the reachable replicas, starting with the coordinator's."""


class Cluster:
    """A world in which node 0 reaches just the replicas that a case describes."""

    def __init__(self, cases: Sequence[Held], replicas: int = 3, w: int = 1) -> None:
        self.on_key: Callable[[str], object] = lambda key: None
        """Called with each new key, before it is read."""
        self.world = World(replicas, store=StoreConfig("default", replicas=replicas, w=w), is_repair_held=True)
        self.cases = cases
        self._states = make_states(commit_transaction(self.world))
        for index in range(len(cases[0]), replicas):
            self.world.crash(index)

    def keys(self, way: str) -> list[str]:
        """Create a key for each case."""
        keys = [f"{way} {number}" for number in range(len(self.cases))]
        for key, names in zip(keys, self.cases, strict=True):
            install(self.world, key, [self._states[name] for name in names])
        self.world.run()
        for key in keys:
            self.on_key(key)
        return keys

    def start_get(self, key: str, strong: int, r: int, *, is_alone: bool = False, flags: int = 0) -> Call:
        """Send a `Get` to node 0. A strong read is optimistic unless it `is_alone` on its connection."""
        call = Call(1, requests=int(not is_alone))
        self.world.hosts[0].node.on_batch(call, [m.Get(1, name_of(key), strong, r, 5000, flags)])
        return call

    def get(self, way: str, strong: int, r: int, *, is_alone: bool = False, flags: int = 0) -> list[bytes]:
        """Read with one `Get` for each case."""
        return self.bodies([self.start_get(key, strong, r, is_alone=is_alone, flags=flags) for key in self.keys(way)])

    def get_many(self, strong: int, r: int) -> list[bytes | None]:
        call = self.world.request(0, m.GetMany, [name_of(key) for key in self.keys("many")], strong, r, 5000)
        finish(self.world, [call])
        return call.reply.bodies

    def read_in_a_round(self, w: int) -> list[bytes]:
        """Read with a condition that fails, which takes a Paxos round."""
        return self.bodies([self.world.put(key, b"", 0, etag="none", w=w) for key in self.keys("round")])

    def read_whole_states(self, r: int) -> list[bytes]:
        """Make a quorum read that requests no digests. An explained read is never optimistic."""
        fanout = self.world.hosts[0].node.reads.fanout
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(fanout, "begin", fanout.request_states)
            return self.get("states", 0, r, flags=m.GET_EXPLAIN)

    def bodies(self, calls: list[Call]) -> list[bytes]:
        finish(self.world, calls)
        assert {call.kind for call in calls} <= {m.ItemReply, m.Conflict}, [call.reply for call in calls]
        return [call.reply.body for call in calls]

    def compare(self, found: Sequence[bytes | None], general: Sequence[bytes]) -> None:
        """Require equal versions and contents, except for the keys that a `GetMany` has omitted."""
        for case, body, expected in zip(self.cases, found, general, strict=True):
            if body is not None:
                assert (body_content(body), body_version(body)) == (body_content(expected), body_version(expected)), (
                    case
                )


def pairs(local: str) -> list[Held]:
    return [(local, peer) for peer in NAMES if may_coexist((local, peer))]


def triples(local: str) -> list[Held]:
    """One peer agrees with the coordinator or lags, and the other has any state. Each of them is first in turn."""
    peers = product((local, "put 1 proposed"), [peer for _, peer in pairs(local)])
    return [(local, *(two if number % 2 else two[::-1])) for number, two in enumerate(peers)]


SETUPS = [
    *(pytest.param(pairs(local), 3, id=local) for local in NAMES),
    *(pytest.param(triples(local), 5, id=f"{local}, 3 of 5") for local in ("put 2", "put 1, eventual put")),
]


@pytest.mark.parametrize(("cases", "replicas"), [*SETUPS, pytest.param(triples("put 2"), 3, id="put 2, 3 of 3")])
def test_a_strong_read_returns_what_a_round_returns(cases: list[Held], replicas: int) -> None:
    cluster, r = Cluster(cases, replicas), 3 if len(cases[0]) == replicas else 0
    general = cluster.read_in_a_round(r)
    found = {
        "optimistic": cluster.get("optimistic", 1, r),
        "alone": cluster.get("alone", 1, r, is_alone=True),
        "many": cluster.get_many(1, r),
    }
    for way, bodies in found.items():
        cluster.compare(bodies, general)
        for number, body in enumerate(bodies):  # a value that is not chosen could still be lost
            assert not body or body == cluster.world.register(0, f"{way} {number}").durable.committed.body, cases[
                number
            ]


@pytest.mark.patches
@pytest.mark.parametrize(("cases", "replicas"), SETUPS)
def test_a_quorum_read_returns_what_the_whole_states_show(cases: list[Held], replicas: int) -> None:
    cluster, r = Cluster(cases, replicas), len(cases[0])
    general = cluster.read_whole_states(r)
    cluster.compare(cluster.get("optimistic", 0, r), general)
    cluster.compare(cluster.get_many(0, r), general)


@pytest.mark.parametrize(("strong", "r"), [(1, 0), (0, 2)])
@pytest.mark.parametrize("local", ["absent", "put 1"])
def test_a_replica_that_dies_during_a_read_confirms_nothing(local: str, strong: int, r: int) -> None:
    cluster = Cluster([(local, peer, local) for _, peer in pairs(local) if "intent" not in peer])
    calls = [cluster.start_get(key, strong, r) for key in cluster.keys("interrupted")]
    cluster.world.crash(2)
    cluster.compare(cluster.bodies(calls), cluster.get("explained", strong, r, flags=m.GET_EXPLAIN))


@pytest.mark.reaches("optimistic-read-falls-back")
@pytest.mark.parametrize(("strong", "r"), [(1, 0), (0, 2)])
def test_a_digest_from_before_a_new_ring_leaves_the_read_to_the_general_path(strong: int, r: int) -> None:
    """R40."""
    cluster = Cluster([("put 2", "put 2")])
    world, (key,) = cluster.world, cluster.keys("overtaken")
    world.hold(1, 0)
    call = cluster.start_get(key, strong, r)
    world.run()
    ring = world.hosts[0].node.view.membership
    for host in world.hosts[:2]:
        host.node.epochs.take(ring._replace(number=ring.number + 1))
    world.release(1, 0)
    cluster.compare(cluster.bodies([call]), [states()["put 2"].committed.body])


@pytest.mark.parametrize(("strong", "r"), [(1, 0), (0, 2), (0, 1)])
@pytest.mark.parametrize("unsynced", ["put 1, eventual put on put 2", "delete proposed", "intent proposed"])
def test_no_read_shows_a_row_that_is_still_being_written(unsynced: str, strong: int, r: int) -> None:
    """R6. The client of a transaction may already know that it has committed, so its intent counts at once (R56)."""
    cluster, state = Cluster([("put 2", "put 2")]), states()[unsynced]

    def begin_write(key: str) -> None:
        register = cluster.world.register(0, key)
        register.latest = register.latest._replace(
            accepted_ballot=state.accepted_ballot, accepted=state.accepted, overlay=state.overlay
        )

    cluster.on_key = begin_write
    assert cluster.get_many(strong, r) == [None if "intent" in unsynced else states()["put 2"].committed.body]


def test_a_batch_returns_what_single_reads_return_after_its_node_has_missed_writes() -> None:
    """R113."""
    cluster = Cluster([("put 1", "put 2"), ("absent", "eventual put")])
    cluster.on_key = lambda key: setattr(cluster.world.register(0, key), "needs_recovery", MISSED)
    single = cluster.get("single", 0, 1)
    assert [body_content(body) for body in single] == [b"\x0020", b"\x00a"]
    cluster.compare(cluster.get_many(0, 1), single)


def test_a_batch_consults_as_many_replicas_as_single_reads_while_n_rises() -> None:
    """R179: the client still takes two replicas for a majority."""
    cluster = Cluster([("put 1", "put 1", "put 2"), ("put 1", "put 2", "put 1")] * 4, 5)
    cluster.world.hosts[0].node.view.counts.grown["default"] = 2
    cluster.world.hold(2, 0)
    found = cluster.get_many(0, 2)
    cluster.world.release(2, 0)
    cluster.compare(found, cluster.get("single", 0, 2))


@pytest.mark.parametrize("strong", [0, 1])
@pytest.mark.parametrize("adders", [(0, 1), (1, 0), (0, 0, 1), (0, 1, 1)])
def test_a_read_of_a_crdt_joins_the_replicas_whichever_version_is_greater(adders: tuple[int, ...], strong: int) -> None:
    """R87."""
    world = World(3, merging=("counter",), is_repair_held=True)
    world.crash(2)
    catch(world, m.Entry, m.Entries)
    for key, at in product(("many", "single"), adders):
        finish(world, [world.request(at, m.Merge, name_of(key, "counter"), 1, 5000, m.ADD, b"\x011", 0, b"")])
    many = world.request(0, m.GetMany, [name_of("many", "counter")], strong, 2, 5000)
    world.hosts[0].node.on_batch(
        single := Call(1, requests=1), [m.Get(1, name_of("single", "counter"), strong, 2, 5000, 0)]
    )
    finish(world, [many, single])
    assert {counter_sum(body) for body in (*many.reply.bodies, single.reply.body) if body} == {len(adders)}


@pytest.mark.parametrize("w", [1, 3])
def test_a_batch_that_reads_one_replica_returns_what_single_reads_return(w: int) -> None:
    cluster = Cluster([(name, name) for name in NAMES], w=w)
    found = cluster.get_many(0, 1)
    cluster.compare(found, cluster.get("single", 0, 1))
    assert found[NAMES.index("put 1")] is not None


@pytest.mark.parametrize(("strong", "r"), [(1, 0), (0, 2), (0, 1)])
def test_a_batch_omits_a_write_that_its_node_has_acknowledged_but_not_synced(strong: int, r: int) -> None:
    """R29."""
    cluster = Cluster([("put 1",) * 3])
    world, (key,) = cluster.world, cluster.keys("unsynced")
    world.hold_disk(0)
    finish(world, [write := world.write(key, b"new", 0)])
    read = world.request(0, m.GetMany, [name_of(key)], strong, r, 5000)
    finish(world, [read])
    assert (write.kind, read.reply.bodies) == (m.Applied, [None])


@pytest.mark.parametrize(
    "local", ["absent", "later eventual put", "put 1", "put 1, put 2 proposed", "intent", "settled"]
)
def test_a_majority_write_supersedes_whatever_the_digests_show(local: str) -> None:
    """R178. The query for versions parses only the digests that differ from the coordinator's own."""
    cluster = Cluster(pairs(local))
    world, keys = cluster.world, cluster.keys("written")
    world.set_clock(0, -6000)  # the write must win by what it has seen, and not by its time
    finish(world, writes := [world.write(key, b"new", 0, w=2) for key in keys])
    world.set_clock(0, 0)
    finish(world, reads := [world.get(key, 1) for key in keys])
    for case, write, read in zip(cluster.cases, writes, reads, strict=True):
        assert (write.kind, read.value) == (m.Applied, b"new"), case


# -- the comparisons of encoded digests

FLOORS = (NO_BALLOT, ballot(15), ballot(70))
DIGESTS = [(state, floor, make_digest(state, floor)) for state in states().values() for floor in FLOORS]


def test_a_digest_shows_each_field_of_its_state_however_it_gets_its_floor() -> None:
    for state, floor, digest in DIGESTS:
        compare_digest(b"\0\0store\0key", digest, state, floor)
        assert digest_with_floor(make_digest(state, NO_BALLOT), floor) == digest


def test_digests_differ_only_in_their_floors_exactly_if_the_states_are_equal() -> None:
    for (one, _, local), (other, _, digest) in product(DIGESTS, repeat=2):
        assert digests_differ_only_in_floor(local, digest) == (one == other), (one, other)


def test_digests_that_agree_prove_the_local_record_to_a_fast_read() -> None:
    agreeing = [(one, other) for one, other in product(DIGESTS, repeat=2) if digests_agree(one[2], other[2])]
    assert agreeing
    for (state, _, local), (other, _, digest) in agreeing:
        read = FastRead(Quorums(3, 2, 2))
        read.on_digest(0, local)
        assert (read.on_digest(1, digest), read.laggards) == (Evidence.PROVED, []), (state, other)
        assert read.ballot == digest_greatest(digest) == state.committed_ballot
        assert digest_is_committed(digest) == (not other.accepted_ballot)


def test_a_state_that_covers_a_digest_gives_the_result_of_both_states() -> None:
    for (held, _, local), (other, _, digest) in product(DIGESTS, repeat=2):
        if covers(local, digest, True):
            body = newest([held, other]).body
            assert newest([held]).body == body, (held, other)
            alone, together = (may_miss_strong_write(states, body, now_ms=0) for states in ([held], [held, other]))
            assert alone or not together, (held, other)
        assert not covers(local, digest, False) or held == other, "versions do not order CRDTs"


def test_a_short_promise_stands_only_for_the_record_that_the_coordinator_has() -> None:
    """R97."""
    for own, other in product(states().values(), repeat=2):
        known = EMPTY_KEY_STATE._replace(committed_ballot=own.committed_ballot, committed=own.committed)
        assert holds_only(other, own.committed_ballot) == (other._replace(promised=NO_BALLOT) == known), (own, other)
