"""Transactions over several keys that forget, believe or overlook something (R53-R56)."""

from __future__ import annotations

from typing import Any

from kvclient.wire.values import TOMBSTONE, body_expires_ms
from kvnode.coordinator.eventual import lww
from kvnode.coordinator.strong.key_queue import KeyQueue
from kvnode.coordinator.strong.rounds import Strong
from kvnode.coordinator.txn import two_phase_commit as coordinator
from kvnode.core.model.dedup import Window
from kvnode.core.model.operation import APPLIED, FENCED, Result
from kvnode.core.model.record import NO_ENTRY, Record
from kvnode.core.paxos import change, register
from kvnode.core.paxos.change import Change
from kvnode.core.paxos.key_state import Key
from kvnode.core.paxos.proposer import Round
from kvnode.core.txn import coordinator as transaction
from kvnode.core.txn import participant
from kvnode.core.txn.coordinator import Course, Next
from kvnode.core.txn.participant import Ask, Decide, Finish, Intend
from scripts.harness.simulator.patching import Patcher


def runs_are_not_raised(patch: Patcher) -> None:
    """A later run finds an intent, and leaves it with the number of an earlier one."""
    renew = Intend._renew

    def lazy(intend: Intend, key: Key, held: Any) -> Result:
        result = renew(intend, key, held)
        key.window.intent = held
        return result

    patch.setattr(Intend, "_renew", lazy)


def any_intent_will_do(patch: Patcher) -> None:
    """Nobody compares what the two attempts want."""
    renew = Intend._renew
    patch.setattr(
        Intend, "_renew", lambda intend, key, held: renew(intend, key, held._replace(digest=intend.digest))
    )  # fmt: skip


def asking_leaves_no_fence(patch: Patcher) -> None:
    do = Ask.do

    def careless(ask: Ask, key: Key, operation: Any) -> Result:
        before = key.window.encode()
        result = do(ask, key, operation)
        if result.kind is FENCED:
            key.window = Window.decode(before)
        return result

    patch.setattr(Ask, "do", careless)


def a_refusal_ends_every_run(patch: Patcher) -> None:
    """Not only those that it speaks of."""
    do = Finish.do
    patch.setattr(Finish, "do", lambda finish, *rest: do(finish._replace(run=participant.RUN_MAX), *rest))


def what_is_finished_leaves_no_trace(patch: Patcher) -> None:
    """The window of a follower does not know that it was applied."""
    do = Finish.do

    def forgetful(finish: Finish, key: Key, operation: Any) -> Result:
        before = Window.decode(key.window.encode())
        result = do(finish, key, operation)
        before.intent, key.window = key.window.intent, before
        return result

    patch.setattr(Finish, "do", forgetful)


def debts_end_with_their_windows(patch: Patcher) -> None:
    """They are dropped by time, as an outcome is."""
    expire = Window.expire

    def forgetful(window: Window, ballot_ms: int) -> None:
        expire(window, ballot_ms)
        window.debts = {name: debt for name, debt in window.debts.items() if window.find(*name) is not None}

    patch.setattr(Window, "expire", forgetful)


def a_decision_owes_nothing(patch: Patcher) -> None:
    """As if every follower had finished already."""
    do = Decide.do

    def careless(decide: Decide, key: Key, *rest: Any) -> Result:
        result = do(decide, key, *rest)
        key.window.debts = {}
        return result

    patch.setattr(Decide, "do", careless)


def debts_are_paid_by_trying(patch: Patcher) -> None:
    """The decider forgets, whatever its followers have answered."""
    finishes = coordinator._finishes

    def hopeful(keys: Any, name: Any, refused_up_to: int, then: Any) -> Any:
        return finishes(keys, name, refused_up_to, lambda at, result: then(at, Result(APPLIED)))

    patch.setattr(coordinator, "_finishes", hopeful)


def debts_are_paid_by_hearsay(patch: Patcher) -> None:
    """No intent is seen, so it is gone: whoever ended it, and whether or not that was chosen."""
    do, has_evidence = Finish.do, Round._has_evidence

    def believing(finish: Finish, key: Key, *rest: Any) -> Result:
        is_there = key.window.intent is not None
        result = do(finish, key, *rest)
        key.must_accept = is_there
        return result

    def trusting(round_: Round, ballot: Any) -> bool:
        return isinstance(round_.operations[0].part, Finish) or has_evidence(round_, ballot)

    patch.setattr(Finish, "do", believing)
    patch.setattr(Round, "_has_evidence", trusting)


def fences_never_end(patch: Patcher) -> None:
    do = Ask.do
    patch.setattr(Ask, "do", lambda ask, *rest: do(ask._replace(deadline_ms=1 << 62), *rest))


def most_are_ready(patch: Patcher) -> None:
    """The first follower that is ready stands for all."""
    on_intended = Course.on_intended

    def hasty(self: Course, position: int, run: int, result: Result) -> Next:
        step = on_intended(self, position, run, result)
        if step is Next.WAIT and result.kind is APPLIED and run == self.run and self._is_intending:
            self._is_intending = False
            return Next.DECIDE
        return step

    patch.setattr(Course, "on_intended", hasty)


def refusals_are_told_at_once(patch: Patcher) -> None:
    """Also of a later attempt: nobody makes sure that no run of an earlier one is under way."""
    begin = Course.__init__

    def sure(self: Course, attempt: int, keys: int) -> None:
        begin(self, attempt, keys)
        self._is_sure = True

    patch.setattr(Course, "__init__", sure)


def restarts_count_like_attempts(patch: Patcher) -> None:
    """A coordinator that begins again outbids the next attempt."""
    for module in (participant, transaction):
        patch.setattr(module, "first_run", lambda attempt: attempt)
        patch.setattr(module, "last_run", lambda attempt: participant.RUN_MAX - 1)


def what_is_forgotten_was_refused(patch: Patcher) -> None:
    do = Ask.do
    patch.setattr(Ask, "do", lambda *arguments: do(*arguments)._replace(is_final=True))


def what_is_forgotten_is_told_by_hearsay(patch: Patcher) -> None:
    """Who asks after minutes is answered by what a quorum shows, and nothing is accepted."""
    do = Ask.do

    def hasty(ask: Ask, key: Key, *rest: Any) -> Result:
        before = key.must_accept
        result = do(ask, key, *rest)
        if result.kind is FENCED and not result.is_final:
            key.must_accept = before
        return result

    patch.setattr(Ask, "do", hasty)


def writes_go_over_intents(patch: Patcher) -> None:
    mutate = change.mutate

    def blind(key: Key, operation: Any) -> Result:
        is_held, key.is_held = key.is_held, key.is_held and operation.part is not None
        result = mutate(key, operation)
        key.is_held = is_held
        return result

    patch.setattr(change, "mutate", blind)


def entries_are_folded_under_intents(patch: Patcher) -> None:
    apply = change.apply

    def folding(ballot: Any, base: Any, entry: Any, operations: Any, now_ms: int, **options: Any) -> Change:
        if entry and Window.decode(base.window).intent is not None:
            key = Key(ballot, base, now_ms)
            change._fold(key, base, entry)
            made = apply(ballot, Record(key.body, base.window), NO_ENTRY, operations, now_ms, **options)
            return made._replace(needs_accept=True)
        return apply(ballot, base, entry, operations, now_ms, **options)

    patch.setattr(change, "apply", folding)


def what_is_only_checked_is_not_held(patch: Patcher) -> None:
    do = Intend.do

    def careless(intend: Intend, key: Key, operation: Any) -> Result:
        result = do(intend, key, operation)
        if key.window.intent is not None and not key.window.intent.body:
            key.window.intent = None
        return result

    patch.setattr(Intend, "do", careless)


def values_expire_under_intents(patch: Patcher) -> None:
    apply = change.apply

    def expiring(ballot: Any, base: Any, entry: Any, operations: Any, now_ms: int, **options: Any) -> Change:
        key = Key(ballot, base, now_ms)
        if key.is_held and key.content and 0 < body_expires_ms(key.body) <= key.ballot_ms:
            key.set(TOMBSTONE, 0, key.ballot_ms)
            made = apply(ballot, Record(key.body, base.window), entry, operations, now_ms, **options)
            return made._replace(needs_accept=True)
        return apply(ballot, base, entry, operations, now_ms, **options)

    patch.setattr(change, "apply", expiring)


def nobody_is_older(patch: Patcher) -> None:
    """Who waits has patience, whoever waits."""
    patch.setattr(KeyQueue, "has_older", lambda queue, intent: False)


def holders_wait_in_line(patch: Patcher) -> None:
    """The next run of the transaction that holds a key waits for its turn, like all others."""
    take_held = KeyQueue.take_held

    def fair(queue: KeyQueue, intent: Any) -> None:
        own = queue.intends.pop(intent.name, None)
        take_held(queue, intent)
        if own is not None:
            queue.intends[intent.name] = own

    patch.setattr(KeyQueue, "take_held", fair)


def what_waits_is_not_refused(patch: Patcher) -> None:
    """A refusal ends the intent that stands, and not one that is to come."""
    patch.setattr(KeyQueue, "_fence", lambda queue, name, run: None)


def who_waits_has_proposed_nothing(patch: Patcher) -> None:
    """A round that finds a key held, and accepts nothing, ends the doubt about what was proposed before."""
    finish = Strong._finish

    def credulous(strong: Strong, queue: KeyQueue, *rest: Any) -> None:
        finish(strong, queue, *rest)
        for operation in queue.waiting:
            operation.may_be_chosen = False

    patch.setattr(Strong, "_finish", credulous)


def strong_reads_pass_intents(patch: Patcher) -> None:
    """Neither the queue nor the digests of the owners show that the key is held."""
    patch.setattr(Strong, "intent_of", lambda strong, queue: None)
    patch.setattr(register, "is_held", lambda image: False)


def eventual_operations_wait_for_nobody(patch: Patcher) -> None:
    patch.setattr(lww, "is_held", lambda image: False)
