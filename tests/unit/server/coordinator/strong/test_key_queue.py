"""The states of a key's queue: it makes the transitions that its module lists, and no others (R14)."""

from __future__ import annotations

import pytest
from support.fixed_schedules import trio

from kvnode.config import local
from kvnode.core.model.operation import read_operation
from kvnode.core.model.version import ballot_make
from kvnode.core.paxos.proposer import Round
from kvnode.server import messages as m
from kvnode.server.cluster.view import View
from kvnode.server.coordinator.strong.key_queue import NO_DEADLINE_MS, KeyQueue, QueueOwner, State
from kvnode.server.coordinator.strong.reads import Reading

PLACEMENT = View(local(3), 0).of(b"default\0k")
TRANSITIONS = {
    "start": ({State.READY, State.PAUSED}, State.SELECTING),
    "begin_read": ({State.SELECTING}, State.READING),
    "begin_round": ({State.SELECTING}, State.VOTING),
    "end_batch": ({State.READING, State.VOTING, State.SELECTING}, State.SELECTING),
    "pause": ({State.VOTING, State.SELECTING}, State.PAUSED),
    "block": ({State.SELECTING}, State.BLOCKED),
    "unblock": ({State.BLOCKED}, State.READY),
    "close": ({State.SELECTING, State.BLOCKED}, State.CLOSED),
    "abort": (set(State) - {State.CLOSED}, State.READY),
}


def queue_in(state):
    queue = KeyQueue(QueueOwner(), b"k", PLACEMENT)
    queue.state = state
    return queue


def a_read():
    return read_operation(0, 1000, lambda result: None, 0)


def make_transition(queue, name):
    if name == "begin_read":
        queue.begin_read(Reading(queue, queue.key, PLACEMENT, [a_read()]))
    elif name == "begin_round":
        queue.begin_round(Round(ballot_make(1, 1, 1, 1), ballot_make(1, 1, 1, 2), [a_read()], PLACEMENT.voters))
    else:
        getattr(queue, name)()


@pytest.mark.parametrize("name", TRANSITIONS)
def test_a_transition_is_possible_only_from_its_listed_states(name):
    sources, target = TRANSITIONS[name]
    for state in sources:
        make_transition(queue := queue_in(state), name)
        assert queue.state is target
    for state in set(State) - sources:
        with pytest.raises(AssertionError):
            make_transition(queue_in(state), name)


def test_a_queue_with_an_operation_cannot_be_closed():
    queue = queue_in(State.SELECTING)
    queue.waiting.append(a_read())
    with pytest.raises(AssertionError):
        queue.close()


def test_an_internal_error_does_not_restart_a_closed_queue():
    """It would remove the key's next queue from the table, and a third could then compete with that one."""
    world, a, _, _ = trio()
    strong = world.hosts[a].node.strong
    world.put("k", b"first", a)
    (closed,) = strong._queues.values()
    world.run()
    second = world.put("k", b"second", a)
    strong.on_internal_error(closed)
    world.run(1.0)
    assert (closed.state, second.kind) == (State.CLOSED, m.Applied)
    assert world.hosts[a].node.stats()["defects"] == 0


def test_an_internal_error_does_not_start_a_ready_queue_twice():
    world, a, _, _ = trio()
    node, results = world.hosts[a].node, []
    placement = node.view.of(b"default\0k")
    read = read_operation(node.clock.wall_ms(), 1000, results.append, 0)
    node.strong.submit(placement.prefix + b"default\0k", placement, read)
    node.strong.on_internal_error(*node.strong.ready)
    node.strong.start_ready()
    world.run(1.0)
    assert (len(results), node.strong._queues, node.stats()["defects"]) == (1, {}, 0)


def test_giving_up_also_fails_an_operation_without_a_deadline():
    queue, results = queue_in(State.BLOCKED), []
    queue.waiting.append(read_operation(0, NO_DEADLINE_MS, results.append, 0))
    queue.give_up("quorum-unreachable")
    assert [result.code for result in results] == ["quorum-unreachable"]
