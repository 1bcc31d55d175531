"""Hint queues: one hint per key and target, within size limits, and kept until delivery is acknowledged (R32)."""

from __future__ import annotations

import random

import pytest

from kvclient.wire.values import Version
from kvnode.core.hint_queue import HINT_BYTES, EnqueueResult, Hint, HintQueue, HintQueues


def version(number: int) -> Version:
    return Version(bytes(43) + bytes([number]))


def hints(bytes_max: int = 1 << 20, count_max: int = 1000) -> tuple[HintQueues, HintQueue]:
    queues = HintQueues([1, 2], bytes_max, count_max)
    return queues, queues.by_node[1]


def test_many_writes_of_a_key_produce_one_hint() -> None:
    queues, queue = hints()
    assert [queues.enqueue(1, b"k", now_ms) for now_ms in (5, 6, 7)] == [
        EnqueueResult.NEW,
        EnqueueResult.DUPLICATE,
        EnqueueResult.DUPLICATE,
    ]
    assert queues.total == 1
    assert queue.waiting[b"k"].since_ms == 5


def test_each_target_has_its_own_queue() -> None:
    queues, _ = hints()
    assert queues.enqueue(1, b"k", 5) is queues.enqueue(2, b"k", 5) is EnqueueResult.NEW
    assert queues.by_node[1].take() == (b"k", Hint(5, 1 + HINT_BYTES, Version(b"")))
    assert queues.by_node[1].acknowledge(b"k")
    assert queues.by_node[2].contains(b"k")


def test_the_oldest_hint_is_taken_first() -> None:
    queues, queue = hints()
    for number in range(5):
        queues.enqueue(1, b"%d" % number, number)
    assert [queue.take()[0] for _ in range(5)] == [b"0", b"1", b"2", b"3", b"4"]  # type: ignore[index]


def test_a_key_written_while_its_hint_is_in_flight_stays_pending() -> None:
    """The data in flight may be out of date. The hint's row stays on disk until both deliveries are acknowledged."""
    queues, queue = hints()
    queues.enqueue(1, b"k", 5)
    queue.take()
    assert queues.enqueue(1, b"k", 9) is EnqueueResult.DUPLICATE
    assert queue.take() is None, "the two acknowledgements could not be distinguished"
    assert not queue.acknowledge(b"k")
    assert queue.contains(b"k")
    queue.take()
    assert queue.acknowledge(b"k")
    assert queue.size_bytes == queues.total == 0


@pytest.mark.parametrize("is_first", [True, False])
def test_an_undelivered_hint_is_requeued(*, is_first: bool) -> None:
    queues, queue = hints()
    queues.enqueue(1, b"a", 1)
    queues.enqueue(1, b"b", 2)
    queue.take()
    queue.requeue(b"a", first=is_first)
    assert list(queue.waiting) == ([b"a", b"b"] if is_first else [b"b", b"a"])


def test_an_undelivered_hint_is_dropped_if_a_newer_one_is_waiting() -> None:
    queues, queue = hints()
    queues.enqueue(1, b"k", 1)
    queue.take()
    queues.enqueue(1, b"k", 2)
    queue.requeue(b"k", first=True)
    assert queue.waiting[b"k"].since_ms == 2
    assert queue.size_bytes == 1 + HINT_BYTES


def test_a_newer_entry_replaces_an_older_and_never_the_reverse() -> None:
    queues, queue = hints()
    assert queues.enqueue(1, b"k", 1, version(5), 100) is EnqueueResult.NEW
    assert queues.enqueue(1, b"k", 2, version(7), 300) is EnqueueResult.NEW
    assert queues.enqueue(1, b"k", 3, version(6), 200) is EnqueueResult.DUPLICATE
    assert queue.waiting[b"k"] == Hint(1, 1 + HINT_BYTES + 300, version(7))
    assert queue.size_bytes == 1 + HINT_BYTES + 300
    queue.take()
    assert queues.enqueue(1, b"k", 4, version(7), 300) is EnqueueResult.DUPLICATE
    assert queues.enqueue(1, b"k", 5, version(8), 300) is EnqueueResult.NEW


def test_hints_over_a_targets_byte_limit_are_dropped_and_counted() -> None:
    queues, queue = hints(bytes_max=3 * (2 + HINT_BYTES))
    results = [queues.enqueue(1, b"%02d" % number, 0) for number in range(5)]
    assert results == [EnqueueResult.NEW] * 3 + [EnqueueResult.FULL] * 2
    assert queue.dropped == 2
    assert queues.enqueue(1, b"01", 0) is EnqueueResult.DUPLICATE, "a duplicate takes no space"
    assert queues.enqueue(2, b"01", 0) is EnqueueResult.NEW, "the limit is per target"


def test_hints_over_the_total_count_limit_are_dropped_and_counted() -> None:
    queues, _ = hints(count_max=3)
    results = [queues.enqueue(1 + number % 2, b"%d" % number, 0) for number in range(5)]
    assert results == [EnqueueResult.NEW] * 3 + [EnqueueResult.FULL] * 2
    assert sum(queue.dropped for queue in queues.by_node.values()) == 2
    assert queues.enqueue(1, b"0", 0) is EnqueueResult.DUPLICATE


def test_old_hints_expire() -> None:
    queues, queue = hints()
    for number in range(4):
        queues.enqueue(1, b"%d" % number, number)
    assert [queue.take_expired(2) for _ in range(3)] == [b"0", b"1", None]
    assert queue.expired == 2
    assert list(queue.waiting) == [b"2", b"3"]


@pytest.mark.parametrize("seed", range(30))
def test_random_operations_lose_no_hint_and_keep_the_size_correct(seed: int) -> None:
    """In the model, a key is dirty from its write until a delivery that started later is acknowledged."""
    rng = random.Random(seed)
    queues, queue = hints()
    dirty: dict[bytes, int] = {}
    sent: dict[bytes, int] = {}
    for step in range(400):
        key = b"%d" % rng.randrange(8)
        act = rng.randrange(4)
        if act == 0:
            queues.enqueue(1, key, step)
            dirty[key] = step
        elif act == 1 and queue.waiting:
            taken = queue.take()
            if taken is not None:
                sent[taken[0]] = step
        elif act == 2 and key in sent:
            if dirty.get(key, -1) < sent.pop(key):
                dirty.pop(key, None)
            queue.acknowledge(key)
        elif act == 3 and key in sent:
            del sent[key]
            queue.requeue(key, first=bool(rng.randrange(2)))
        assert {key for key in dirty if not queue.contains(key)} == set()
        results = [*queue.waiting.values(), *queue.sent.values()]
        assert queue.size_bytes == sum(hint.size_bytes for hint in results)
