"""What became of proposals: this replica asks the others, hundreds of keys at a time (R65).

Decides: when a key that is *in doubt* is known again, and how long a request waits for that.  Leaves to others: what
digests prove (`core.reading`), the round that a proposal needs which nobody finished (`strong`), which keys nobody asks
for (`repair.resolver`).

A node that was killed holds proposals of which it has lost the news that they are chosen, for that was in memory (R12).
It may have shown them.  So a key with such a proposal is in doubt from the moment its row is read, until a question to
the other owners, or a mark, has told what is chosen; no eventual operation reads or builds on the key before.  All that
one turn of the loop asks for goes in one message to each owner.  What the answers do not prove takes a round.

A node that was down has also missed what was written meanwhile.  The others owe it that, and hand it over; until each
has said that nothing is left (OWED), every key is in doubt when it is first used, and a scan waits.

Without a quorum nobody can tell.  For `PATIENCE_S` after its start a node expects the others to come; requests wait
for up to nine tenths of their time if it holds a proposal.  Others, and afterwards all, are answered at once, by what
is known to be chosen.

Bounds: requests that wait are among those in flight; for others at most `ASKED_MAX` keys are asked for together.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial
from typing import Final

from kvclient.wire import messages as m
from kvclient.wire.values import NO_BALLOT, Ballot
from kvnode.cluster.rpc import Rpc, RpcTable, Steps
from kvnode.cluster.view import Placement
from kvnode.coordinator.strong.rounds import Strong
from kvnode.core.model.operation import ACCEPT_AGAIN, Result, read_operation
from kvnode.core.model.record import NO_RECORD
from kvnode.core.paxos.quorum_read import latest_chosen
from kvnode.core.paxos.register import Digest, digest_parse, make_digest
from kvnode.core.quorum import Voters
from kvnode.replica.register_cache import MISSED, Registers
from kvnode.runtime import Runtime

STARTUP_GRACE_S: Final = 10.0
"""How long after its start a node waits for others to be there: all may have been killed, and start one by one."""
ASKED_MAX: Final = 4096
_ANSWER_S: Final = 0.25
_ANSWER_MAX_S: Final = 1.0
"""How long an answer is waited for that may not be needed, and one that is."""
_WAITED: Final = 0.9
"""Of its time a request waits at most so much for a decision."""

Then = Callable[[bool], None]


class Recovery:
    """The questions of one node."""

    def __init__(self, rpcs: RpcTable, registers: Registers, strong: Strong, runtime: Runtime) -> None:
        self._rpcs = rpcs
        self._peers = rpcs.peers
        self._registers = registers
        self._strong = strong
        self._clock, self._timers = runtime.clock, runtime.timers
        self._patient_until_s = runtime.clock.monotonic_s() + STARTUP_GRACE_S
        self._waiting: dict[bytes, list[tuple[float, Then]]] = {}
        """Who waits for each key, and until when; 0: for no more than the answers to one question."""
        self._next: list[bytes] = []
        """Keys of the next question; it is asked when this turn of the loop is over."""
        self._later: list[bytes] = []
        """Keys to be asked for again with the next sweep: too few could answer."""
        self._catching_up: list[tuple[float, Callable[[], None]]] = []

    @property
    def has_room(self) -> bool:
        """True while keys that no request waits for may be asked for."""
        return len(self._waiting) < ASKED_MAX

    @property
    def is_patient(self) -> bool:
        """True for the first seconds of this node's life, in which the others may have to start, too."""
        return self._clock.monotonic_s() < self._patient_until_s

    # -- who asks

    def learn(self, key: bytes, deadline_s: float, then: Callable[[], None]) -> None:
        """Call `then` once the key is not in doubt any more, or a request with this deadline can wait no longer."""
        self.learn_all((key,), deadline_s, lambda are_known: then())

    def learn_all(self, keys: Collection[bytes], deadline_s: float, then: Then) -> None:
        """Call `then` like `learn`, once for all of these different keys, with whether none of them is in doubt."""
        now_s = self._clock.monotonic_s()
        until_s = now_s + _WAITED * (deadline_s - now_s)
        left, are_known = len(keys), True

        def on_key(is_known: bool) -> None:
            nonlocal left, are_known
            left -= 1
            are_known = are_known and is_known
            if not left:
                then(are_known)

        for key in keys:
            self._ask_for(key, until_s, on_key)

    def check_status(self, key: bytes, then: Then) -> None:
        """Ask what became of a proposal that no request waits for; `then` hears whether the answers tell it."""
        self._ask_for(key, 0.0, then)

    def when_caught_up(self, deadline_s: float, then: Callable[[], None]) -> None:
        """Call `then` once this node has been handed what it missed, or `deadline_s` or its patience is over."""
        if self._registers.behind and self.is_patient:
            self._catching_up.append((deadline_s, then))
        else:
            then()

    def _ask_for(self, key: bytes, until_s: float, then: Then) -> None:
        waiters = self._waiting.get(key)
        if waiters is not None:
            waiters.append((until_s, then))
            return
        self._waiting[key] = [(until_s, then)]
        if not self._next:
            self._timers.call_soon(self._ask_next)
        self._next.append(key)

    # -- questions

    def _ask_next(self) -> None:
        keys, self._next = self._next, []
        alike: dict[Voters, tuple[Placement, list[bytes]]] = {}
        for key in keys:
            placement = self._peers.view.of_key(key)
            alike.setdefault(placement.voters, (placement, []))[1].append(key)
        for placement, group in alike.values():
            for start in range(0, len(group), m.READ_MANY_MAX):
                rpc = self._rpcs.begin()
                rpc.run(self._question(rpc, placement, group[start : start + m.READ_MANY_MAX]))

    def _question(self, rpc: Rpc, placement: Placement, keys: list[bytes]) -> Steps:
        """Ask the other owners of some keys what they have, and judge by every answer what is not known yet."""
        left = {key: at for at, key in enumerate(keys)}
        lacking: set[bytes] = set()
        answers: dict[int, list[Digest]] = {}
        asked_s, silent, heard = self._clock.monotonic_s(), len(placement.others), self._peers.view.local_bit
        rpc.send(placement.others, asked_s + _ANSWER_MAX_S, m.ReadMany, keys)
        is_quorum = placement.voters.can_read(heard)
        while True:
            if is_quorum:
                rpc.until_s = min(rpc.until_s, asked_s + _ANSWER_S)
                self._judge(left, lacking, answers, placement.voters, may_owe=rpc.pending & self._registers.behind)
            if not left or not silent:
                break
            index, answer = yield
            silent -= 1
            if isinstance(answer, m.Digests) and (digests := _parsed(rpc, answer, len(keys))):
                answers[index] = digests
                heard |= 1 << index
                is_quorum = placement.voters.can_read(heard)
        for key in left:
            if is_quorum:
                self._decide(key, 1 + len(answers) if key in lacking else 0)
            else:
                self._ask_later(key)

    def _judge(
        self,
        left: dict[bytes, int],
        lacking: set[bytes],
        answers: dict[int, list[Digest]],
        voters: Voters,
        may_owe: int,
    ) -> None:
        """Take out of `left` what the answers tell; note in `lacking` of what another owner has something chosen, or an
        entry, that is not here.  `may_owe`: who has not answered, and may have an eventual write alone."""
        for key, at in list(left.items()):
            if may_owe and self._registers.get(key).needs_recovery == MISSED:
                continue
            others = {index: answer[at] for index, answer in answers.items()}
            home = digest_parse(make_digest(self._registers.get(key).durable, NO_BALLOT))
            ballot = latest_chosen({self._peers.view.local: home, **others}, voters)
            if ballot is None:
                continue
            if self._lacks_entry(key, home, others.values()) or not self._take(key, ballot):
                lacking.add(key)
            else:
                del left[key]
                self._finish(key, is_known=True)

    def _lacks_entry(self, key: bytes, home: Digest, others: Collection[Digest]) -> bool:
        """Return whether an eventual write was missed while this node was down."""
        shown = max(home.overlay_version, home.committed_version)
        return self._registers.get(key).needs_recovery == MISSED and any(
            other.overlay_version > shown for other in others
        )

    def _take(self, key: bytes, ballot: Ballot) -> bool:
        """Note that a ballot is the latest chosen one; False if its record is not here."""
        register = self._registers.get(key)
        if ballot > register.latest.committed_ballot:
            if register.latest.accepted_ballot != ballot:
                return False
            self._registers.commit(key, ballot, NO_RECORD)
        register.needs_recovery = NO_BALLOT
        return True

    def _decide(self, key: bytes, copies: int) -> None:
        """Take the way that always tells, if a request waits.

        A proposal that may never have been chosen is decided by a round at a ballot of its own: left as it is it could
        be chosen later, and undo what is written now.  Where another owner has more, a strong read of as many `copies`
        as have answered brings it: of an eventual write there may be only that one.  0: none has more.
        """
        remaining_ms = int(1000 * (self._until_s(key) - self._clock.monotonic_s()))
        if remaining_ms <= 0:
            self._finish(key, is_known=False)
            return
        placement, on_result = self._peers.view.of_key(key), partial(self._on_result, key)
        if not copies:
            if not self._strong.resolve(key, placement, ACCEPT_AGAIN, on_result):
                self._ask_later(key)
            return
        now_ms = self._clock.wall_ms()
        self._strong.submit(key, placement, read_operation(now_ms, remaining_ms, on_result, copies))
        self._strong.start_ready()

    def _on_result(self, key: bytes, result: Result) -> None:
        if result.code:
            self._ask_later(key)
        else:
            self._registers.get(key).needs_recovery = NO_BALLOT
            self._finish(key, is_known=True)

    def _ask_later(self, key: bytes) -> None:
        """Ask again with the next sweep, if a request waits and enough owners are there, or may still come."""
        placement, now_s = self._peers.view.of_key(key), self._clock.monotonic_s()
        is_quorum = placement.voters.can_read(self._peers.up)
        may_come = self.is_patient and bool(self._registers.get(key).latest.accepted_ballot)
        if self._until_s(key) > now_s and (is_quorum or may_come):
            self._later.append(key)
        else:
            self._finish(key, is_known=False)

    def _until_s(self, key: bytes) -> float:
        return max((until_s for until_s, _ in self._waiting[key]), default=0.0)

    def _finish(self, key: bytes, *, is_known: bool) -> None:
        for _, then in self._waiting.pop(key):
            then(is_known)

    def on_pending_hints(self, index: int, count: int) -> None:
        """Hear from another node how much of what this one has missed it has still to hand over."""
        if not count:
            self._registers.behind &= ~(1 << index)

    # -- time

    def tick(self, now_s: float) -> None:
        """Expect nothing more of nodes that are away, let go who can wait no longer, and ask again."""
        if self._registers.behind and not self.is_patient:
            self._registers.behind &= self._peers.up
        catching_up, self._catching_up = self._catching_up, []
        for deadline_s, then in catching_up:
            if now_s < deadline_s:
                self.when_caught_up(deadline_s, then)
            else:
                then()
        for waiters in list(self._waiting.values()):
            late = [waiter for waiter in waiters if 0.0 < waiter[0] < now_s]
            for waiter in late:
                waiters.remove(waiter)
                waiter[1](False)
        later, self._later = self._later, []
        if later:
            self._next += later
            self._ask_next()


def _parsed(rpc: Rpc, answer: m.Digests, count: int) -> list[Digest]:
    """Return the digests of `count` keys; none, and a complaint, if they cannot be read."""
    try:
        if len(answer.digests) == count:
            return [digest_parse(encoded) for encoded in answer.digests]
        rpc.protocol_error = m.MessageError(f"{len(answer.digests)} digests of {count} keys")
    except ValueError as error:
        rpc.protocol_error = m.MessageError(f"digests were asked for: {error}")
    return []
