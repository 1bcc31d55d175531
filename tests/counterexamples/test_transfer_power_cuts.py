"""A power cut after any message of a transfer loses nothing, whichever nodes it hits (R42, R143)."""

from __future__ import annotations

from itertools import count

import pytest
from support.fixed_schedules import put, settle, write
from support.membership_changes import STREAMING, four, neighbour

from kvnode.server import messages as m

STEPS = (*STREAMING, m.Digest, m.RecordsReply)
SENDERS, RECEIVER = (0, 1, 2), (3,)


def is_whole_after_a_cut(step: int, victims: tuple[int, ...]) -> bool | None:
    """Cut the power after `step` messages of the keys' partition. Return None if its transfer has fewer."""
    world, a, b, c, d = four()
    other, prefix = neighbour(world), world.row_key("k")[:2]
    write(world, b"eventual", a, other)
    put(world, b"strong", a)
    settle(world)
    requests, seen, post = set(), count(1), world.on_post

    def on_post(source: int, target: int, message: object) -> bool:
        if type(message) not in STEPS:
            return post(source, target, message)
        if target == d and getattr(message, "partition", None) in (None, int.from_bytes(prefix, "big")):
            requests.add((source, message.number))
        if (source if target == d else target, message.number) in requests and next(seen) == step:
            for victim in victims:
                world.hold_disk(victim)
        return post(source, target, message)

    world.on_post = on_post
    world.exchange(c, d, a, b, c, d)
    for _ in range(20):
        if not world.held_disks:
            world.run(0.01)
    if not world.held_disks:
        return None
    for victim in victims:
        world.crash(victim)
    for victim in victims:
        world.restart(victim)
    world.run(1.5)
    assert world.has_everything(d)
    world.crash(d)
    world.restart(d)
    strong, eventual = (world.register(d, key).durable for key in ("k", other))
    record = strong.accepted if strong.accepted_ballot else strong.committed  # a commit needs no sync (R12)
    return record.body.endswith(b"strong") and eventual.overlay.endswith(b"eventual")


@pytest.mark.parametrize("victims", [SENDERS, RECEIVER, SENDERS + RECEIVER], ids=["senders", "receiver", "all"])
def test_a_new_replica_is_whole_after_a_power_cut_at_any_step(victims: tuple[int, ...]) -> None:
    for step in count(1):
        if (is_whole := is_whole_after_a_cut(step, victims)) is None:
            break
        assert is_whole, f"the cut after message {step} lost a write"
    assert step > 6, "a digest, the records and the end of the partition each have a request and a reply"
