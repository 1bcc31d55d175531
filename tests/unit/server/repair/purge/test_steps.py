"""A replica performs a step only for a ripe row, and acknowledges it once it is durable (R35, R270, R272)."""

from __future__ import annotations

import pytest
from support.fixed_schedules import catch, write
from support.purge_steps import GRACE_S, purge_world
from support.world import EPOCH
from unit.core.builders import ballot, record

from kvclient.wire.values import NO_VERSION
from kvnode.core.model.record import EMPTY_KEY_STATE, NO_RECORD
from kvnode.core.model.version import ballot_make
from kvnode.server import messages as m

STEPS = (m.PURGE_PROMISE, m.PURGE_SETTLE, m.PURGE_REMOVE)


class Replica:
    """A replica that is not the primary of "k", and alone has a tombstone. By default, that is ripe."""

    def __init__(self, age_s: float = 2 * GRACE_S, *, is_late: bool = False) -> None:
        self.world, self.primary, self.at, _ = purge_world(deleted=False, put_first=False)
        self.key, self.host = self.world.row_key("k"), self.world.hosts[self.at]
        self.deleted_at = ballot_make(int(self.world.now_ms() - 1000 * age_s) << 16, 9, 1, 1)
        self.ballot = ballot_make(self.world.now_ms() << 16, 9, 1, 2)
        self.replies = catch(self.world, m.PurgeReply, m.Refused, source=self.at, optional=True)
        accept = m.Accept(
            1, EPOCH, self.key, self.deleted_at, record(3, b"").body, b"", NO_VERSION, self.deleted_at[:-1] + b"\2", b""
        )
        self.world.post(self.primary, self.at, accept)
        self.world.run()
        self.host.node.registers.commit(self.key, self.deleted_at, NO_RECORD)
        self.world.run()
        if not is_late:
            self.host.node.registers.late_commits.forget(self.key)
            self.world.run()

    def send(self, *steps: int) -> list[bytes]:
        """Send some steps, and return the outcomes in all replies so far."""
        for step in steps:
            self.world.post(
                self.primary, self.at, m.PurgeStep(1, EPOCH, step, self.ballot, [(self.key, self.deleted_at)])
            )
            self.world.run()
        return [reply.outcomes[0] for *_, reply in self.replies.messages if reply.outcomes]


@pytest.mark.parametrize("step", STEPS)
def test_no_step_is_acknowledged_before_it_survives_a_power_cut(step):
    replica = Replica()
    world, at = replica.world, replica.at
    replica.send(*STEPS[:step])
    world.hold_disk(at)
    assert replica.send(step) == [m.PURGE_DONE] * step
    world.release_disk(at)
    world.run()
    assert replica.send() == [m.PURGE_DONE] * (step + 1)
    before = world.register(at, "k").latest
    world.crash(at)
    world.restart(at)
    assert world.register(at, "k").latest == before
    assert world.register(at, "k").promise >= replica.ballot


@pytest.mark.reaches("purge-finds-unripe-row")
def test_a_replica_checks_the_grace_period_itself():
    replica = Replica(age_s=GRACE_S)
    assert replica.send(*STEPS) == [m.PURGE_LATER] * 3
    assert not replica.world.register(replica.at, "k").latest.settled


@pytest.mark.reaches("purge-promise-refused")
@pytest.mark.parametrize("reason", ["is catching up", "has a clock that is behind"])
def test_a_replica_says_why_it_promises_nothing(reason):
    replica = Replica()
    if reason == "is catching up":
        replica.host.node.registers.await_backlog(1 << replica.primary)
    else:
        replica.ballot = ballot_make((replica.world.now_ms() + 600) << 16, 9, 1, 2)
    assert replica.send(m.PURGE_PROMISE) == []
    assert replica.replies.messages[0][2].reason == reason
    assert replica.world.register(replica.at, "k").promise < replica.ballot


def test_a_late_commit_starts_the_grace_period_again_also_after_a_restart():
    replica = Replica(is_late=True)
    assert replica.send(m.PURGE_PROMISE) == [m.PURGE_OTHER]
    replica.world.crash(replica.at)
    replica.world.restart(replica.at)
    assert replica.world.hosts[replica.at].node.registers.late_commits.time_ms(replica.key) == replica.world.now_ms()


@pytest.mark.parametrize("why", ["a minute has passed", "its disk is full", "a hint may wait for the key"])
def test_a_replica_that_catches_up_does_not_wait_for_repairs_that_may_wait_for_the_purge(why):
    replica = Replica()
    replica.host.node.registers.await_backlog(1 << replica.primary)
    assert replica.send(m.PURGE_PROMISE) == []
    if why == "a minute has passed":
        replica.world.scheduler.now_s += 61.0
    elif why == "its disk is full":
        replica.host.engine.writable = False
    else:
        register = replica.world.register(replica.at, "k")
        register.latest = register.latest._replace(settled=True)
    assert len(replica.send(m.PURGE_PROMISE)) == 1


def test_a_step_of_the_last_release_is_refused_and_changes_nothing():
    replica = Replica()
    before = replica.world.register(replica.at, "k").latest
    for message in (m.PurgeBatch(-256, EPOCH, 0, [(replica.key, replica.deleted_at)]), m.PurgeBehind(3)):
        replica.world.post(replica.primary, replica.at, message)
    replica.world.run()
    assert [type(reply) for *_, reply in replica.replies.messages] == [m.Refused]
    assert replica.world.register(replica.at, "k").latest == before


def test_refusing_a_step_of_the_last_release_does_not_make_the_replica_seem_to_miss_writes():
    # The sender would make a hint of each later write, and deliver none while its purge retries.
    replica = Replica()
    world, primary = replica.world, replica.world.hosts[replica.primary].node
    world.post(replica.primary, replica.at, m.PurgeBatch(-256, EPOCH, 0, [(replica.key, replica.deleted_at)]))
    world.run()
    primary.hints.on_refused(primary.peers.nodes[replica.at].link, replica.replies.messages[0][2])
    assert not primary.peers.nodes[replica.at].refuses_until_s


def test_a_removal_that_finds_a_new_write_leaves_it_on_disk():
    replica = Replica()
    replica.send(m.PURGE_PROMISE, m.PURGE_SETTLE)
    catch(replica.world, m.Entry, source=replica.at)
    write(replica.world, b"new", replica.at)
    assert replica.send(m.PURGE_REMOVE)[-1] == m.PURGE_LATER
    assert replica.host.engine.load(replica.key).overlay.endswith(b"new")


def test_the_listeners_learn_that_a_tombstone_is_settled():
    """The hash trees would otherwise still count it, and anti-entropy would look for a difference forever."""
    replica, changes = Replica(), []
    replica.host.node.registers.listeners.append(lambda key, before, after: changes.append(after.settled))
    replica.send(*STEPS)
    assert changes == [True]


def test_the_time_of_a_late_commit_goes_with_its_row_or_after_its_grace_period():
    replica = Replica()
    drops, now_ms = replica.host.node.registers.late_commits, replica.world.now_ms()
    for key, age_s in ((replica.key, 2 * GRACE_S), (b"old", 2 * GRACE_S), (b"recent", 0)):
        drops.note(key, now_ms - 1000 * age_s)
    assert replica.send(*STEPS) == [m.PURGE_DONE] * 3
    assert drops.time_ms(replica.key) == 0
    replica.world.run(5.0)  # the first walk ends
    assert (drops.time_ms(b"old"), drops.time_ms(b"recent")) == (0, now_ms)


@pytest.mark.parametrize("value", [None, b"new"])
def test_a_row_with_only_an_old_promise_is_removed_unless_a_write_has_arrived_since_it_was_read(value):
    world, _, b, _ = purge_world(deleted=False, put_first=False)
    row = EMPTY_KEY_STATE._replace(promised=ballot(3))
    world.hosts[b].engine.put(world.row_key("k"), row, sync=True, callback=None)
    world.run()
    world.register(b, "k").promised = ballot(3)  # a loaded key would also have the recent promise of the node's start
    if value:
        write(world, value, b)
    world.hosts[b].node.purge_steps.on_row(world.row_key("k"), row)
    world.run()
    assert (world.hosts[b].engine.load(world.row_key("k")) is None) == (value is None)
