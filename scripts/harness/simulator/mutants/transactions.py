"""Mutants of the two-phase commit protocol for multi-key transactions (R53-R56)."""

from __future__ import annotations

from typing import Any

from kvclient.wire import codes
from kvclient.wire.values import TOMBSTONE, body_expires_ms
from kvnode.core import eventual_write, read_quorum, version_quorum
from kvnode.core.model.dedup import DedupTable
from kvnode.core.model.operation import APPLIED, FENCED, Result
from kvnode.core.model.record import NO_ENTRY, Record
from kvnode.core.paxos import change, register
from kvnode.core.paxos.change import Change
from kvnode.core.paxos.key_state import WorkingState
from kvnode.core.paxos.proposer import Round
from kvnode.core.txn import coordinator, participant
from kvnode.core.txn.coordinator import Next, TxnStateMachine
from kvnode.core.txn.participant import CheckTxnStatus, CommitPrimary, Prewrite, ResolveIntent
from kvnode.server.coordinator import optimistic_reads
from kvnode.server.coordinator.eventual import bases, read_fanout, reads
from kvnode.server.coordinator.strong.key_queue import KeyQueue
from kvnode.server.coordinator.strong.rounds import Strong
from kvnode.server.coordinator.txn import two_phase_commit
from scripts.harness.simulator.patching import Patcher


def intent_keeps_old_run_number(patch: Patcher) -> None:
    """A later run that finds its transaction's intent leaves the earlier run number in it."""
    renew = Prewrite._renew

    def mutated(prewrite: Prewrite, key: WorkingState, operation: Any, intent: Any) -> Result:
        result = renew(prewrite, key, operation, intent)
        key.dedup_table.intent = intent
        return result

    patch.setattr(Prewrite, "_renew", mutated)


def intent_digest_is_not_compared(patch: Patcher) -> None:
    """A prewrite reuses an existing intent without checking that both attempts contain the same operations."""
    renew = Prewrite._renew

    def mutated(prewrite: Prewrite, key: WorkingState, operation: Any, intent: Any) -> Result:
        return renew(prewrite, key, operation, intent._replace(digest=prewrite.digest))

    patch.setattr(Prewrite, "_renew", mutated)


def status_check_leaves_no_fence(patch: Patcher) -> None:
    do = CheckTxnStatus.do

    def mutated(check: CheckTxnStatus, key: WorkingState, operation: Any) -> Result:
        before = key.dedup_table.encode()
        result = do(check, key, operation)
        if result.kind is FENCED:
            key.dedup_table = DedupTable.decode(before)
        return result

    patch.setattr(CheckTxnStatus, "do", mutated)


def abort_rolls_back_every_run(patch: Patcher) -> None:
    """An abort rolls back the intents of all runs, including those after the aborted one."""
    do = ResolveIntent.do
    patch.setattr(ResolveIntent, "do", lambda finish, *rest: do(finish._replace(run=participant.RUN_MAX), *rest))


def secondary_does_not_record_outcome(patch: Patcher) -> None:
    """A secondary does not record in its deduplication table that the transaction was applied."""
    do = ResolveIntent.do

    def mutated(finish: ResolveIntent, key: WorkingState, operation: Any) -> Result:
        before = DedupTable.decode(key.dedup_table.encode())
        result = do(finish, key, operation)
        before.intent, key.dedup_table = key.dedup_table.intent, before
        return result

    patch.setattr(ResolveIntent, "do", mutated)


def commit_record_expires_with_dedup_entry(patch: Patcher) -> None:
    """A commit record expires together with its deduplication entry, even if secondaries are still unresolved."""
    expire = DedupTable.expire

    def mutated(dedup_table: DedupTable, ballot_ms: int) -> None:
        expire(dedup_table, ballot_ms)
        dedup_table.commit_records = {
            name: record for name, record in dedup_table.commit_records.items() if dedup_table.find(*name) is not None
        }

    patch.setattr(DedupTable, "expire", mutated)


def commit_record_is_not_kept(patch: Patcher) -> None:
    """The primary commits without a commit record, as if every secondary were already resolved."""
    do = CommitPrimary.do

    def mutated(commit: CommitPrimary, key: WorkingState, *rest: Any) -> Result:
        result = do(commit, key, *rest)
        key.dedup_table.commit_records = {}
        return result

    patch.setattr(CommitPrimary, "do", mutated)


def commit_record_is_cleared_without_acks(patch: Patcher) -> None:
    """The primary clears its commit record regardless of the secondaries' replies."""
    finishes = two_phase_commit._resolve_calls

    def mutated(keys: Any, name: Any, refused_up_to: int, callback: Any) -> Any:
        return finishes(keys, name, refused_up_to, lambda at, result: callback(at, Result(APPLIED)))

    patch.setattr(two_phase_commit, "_resolve_calls", mutated)


def intent_is_assumed_resolved_without_accept(patch: Patcher) -> None:
    """Treat a missing intent as resolved, without ensuring that its removal was chosen."""
    do, has_evidence = ResolveIntent.do, Round._has_evidence

    def mutated(finish: ResolveIntent, key: WorkingState, *rest: Any) -> Result:
        is_there = key.dedup_table.intent is not None
        result = do(finish, key, *rest)
        key.must_accept = is_there
        return result

    def unchecked(round_: Round, ballot: Any) -> bool:
        return isinstance(round_.operations[0].txn_step, ResolveIntent) or has_evidence(round_, ballot)

    patch.setattr(ResolveIntent, "do", mutated)
    patch.setattr(Round, "_has_evidence", unchecked)


def fences_never_expire(patch: Patcher) -> None:
    do = CheckTxnStatus.do
    patch.setattr(CheckTxnStatus, "do", lambda check, *rest: do(check._replace(deadline_ms=1 << 62), *rest))


def commit_after_first_prewrite(patch: Patcher) -> None:
    """Commit as soon as one secondary has prewritten, without waiting for the others."""
    original = TxnStateMachine.on_prewrite_result

    def mutated(self: TxnStateMachine, position: int, run: int, result: Result) -> Next:
        step = original(self, position, run, result)
        if step is Next.WAIT and result.kind is APPLIED and run == self.run and self._is_prewriting:
            self._is_prewriting = False
            return Next.COMMIT_PRIMARY
        return step

    patch.setattr(TxnStateMachine, "on_prewrite_result", mutated)


def abort_is_reported_without_fence(patch: Patcher) -> None:
    """Report an abort immediately even on a retry, without fencing runs of earlier attempts that may be in flight."""
    begin = TxnStateMachine.__init__

    def mutated(self: TxnStateMachine, attempt: int, keys: int) -> None:
        begin(self, attempt, keys)
        self._is_sure = True

    patch.setattr(TxnStateMachine, "__init__", mutated)


def restarted_run_outranks_next_attempt(patch: Patcher) -> None:
    """A coordinator that restarts a transaction uses run numbers that outrank the client's next attempt."""
    for module in (participant, coordinator):
        patch.setattr(module, "first_run", lambda attempt: attempt)
        patch.setattr(module, "last_run", lambda attempt: participant.RUN_MAX - 1)


def forgotten_outcome_is_reported_as_abort(patch: Patcher) -> None:
    do = CheckTxnStatus.do
    patch.setattr(CheckTxnStatus, "do", lambda *arguments: do(*arguments)._replace(is_final=True))


def forgotten_outcome_is_reported_without_accept(patch: Patcher) -> None:
    """A status check for an expired transaction is answered from the promises alone, without an accept phase."""
    do = CheckTxnStatus.do

    def mutated(check: CheckTxnStatus, key: WorkingState, *rest: Any) -> Result:
        before = key.must_accept
        result = do(check, key, *rest)
        if result.kind is FENCED and not result.is_final:
            key.must_accept = before
        return result

    patch.setattr(CheckTxnStatus, "do", mutated)


def writes_ignore_intents(patch: Patcher) -> None:
    mutate = change.mutate

    def mutated(key: WorkingState, operation: Any) -> Result:
        is_held, key.is_locked = key.is_locked, key.is_locked and operation.txn_step is not None
        result = mutate(key, operation)
        key.is_locked = is_held
        return result

    patch.setattr(change, "mutate", mutated)


def overlay_is_folded_under_intent(patch: Patcher) -> None:
    apply = change.apply

    def folding(ballot: Any, base: Any, entry: Any, operations: Any, now_ms: int, **options: Any) -> Change:
        if entry and DedupTable.decode(base.dedup_table).intent is not None:
            key = WorkingState(ballot, base, now_ms)
            change._fold(key, base, entry)
            made = apply(ballot, Record(key.body, base.dedup_table), NO_ENTRY, operations, now_ms, **options)
            return made._replace(needs_accept=True)
        return apply(ballot, base, entry, operations, now_ms, **options)

    patch.setattr(change, "apply", folding)


def check_only_key_is_not_locked(patch: Patcher) -> None:
    do = Prewrite.do

    def mutated(prewrite: Prewrite, key: WorkingState, operation: Any) -> Result:
        result = do(prewrite, key, operation)
        if key.dedup_table.intent is not None and not key.dedup_table.intent.body:
            key.dedup_table.intent = None
        return result

    patch.setattr(Prewrite, "do", mutated)


def values_expire_under_intents(patch: Patcher) -> None:
    apply = change.apply

    def expiring(ballot: Any, base: Any, entry: Any, operations: Any, now_ms: int, **options: Any) -> Change:
        key = WorkingState(ballot, base, now_ms)
        if key.is_locked and key.content and 0 < body_expires_ms(key.body) <= key.ballot_ms:
            key.set(TOMBSTONE, 0, key.ballot_ms)
            made = apply(ballot, Record(key.body, base.dedup_table), entry, operations, now_ms, **options)
            return made._replace(needs_accept=True)
        return apply(ballot, base, entry, operations, now_ms, **options)

    patch.setattr(change, "apply", expiring)


def older_transaction_has_no_priority(patch: Patcher) -> None:
    """A waiting transaction always gives the lock holder the full grace period, even if the waiter is older."""
    patch.setattr(KeyQueue, "has_older", lambda queue, intent: False)


def lock_holder_waits_in_queue(patch: Patcher) -> None:
    """The next run of the transaction that has locked a key queues behind the requests that wait for that lock."""
    take_held = KeyQueue.take_while_locked

    def mutated(queue: KeyQueue, intent: Any) -> None:
        own = queue.prewrites.pop(intent.name, None)
        take_held(queue, intent)
        if own is not None:
            queue.prewrites[intent.name] = own

    patch.setattr(KeyQueue, "take_while_locked", mutated)


def abort_skips_queued_prewrites(patch: Patcher) -> None:
    """An abort removes the existing intent but does not reject a prewrite that is still queued."""
    patch.setattr(KeyQueue, "_fence", lambda queue, name, run: None)


def blocked_round_clears_may_be_chosen(patch: Patcher) -> None:
    """A round that finds the key locked and accepts nothing clears `may_be_chosen` for earlier proposals."""
    finish = Strong._finish

    def mutated(strong: Strong, queue: KeyQueue, *rest: Any) -> None:
        finish(strong, queue, *rest)
        for operation in queue.waiting:
            operation.may_be_chosen = False

    patch.setattr(Strong, "_finish", mutated)


def strong_reads_ignore_intents(patch: Patcher) -> None:
    """Neither the key queue nor the replicas' digests report that the key is locked."""
    patch.setattr(Strong, "current_intent", lambda strong, queue: None)
    patch.setattr(register, "has_write_intent", lambda key_state: False)


def eventual_operations_ignore_intents(patch: Patcher) -> None:
    for module in (eventual_write, bases, optimistic_reads, reads, read_fanout, read_quorum, version_quorum):
        patch.setattr(module, "has_write_intent", lambda key_state: False)


def prewrite_takes_any_outcome_for_a_commit(patch: Patcher) -> None:
    """A key that refused or fenced a transaction as its primary reports "ready" when a retry makes it a secondary."""
    patch.setattr(Prewrite, "_recorded_result", lambda prewrite, key, known: Result(APPLIED))


def secondary_decides_the_transaction(patch: Patcher) -> None:
    """A retry's primary reports a final abort, although it holds the intent of an attempt with another primary."""
    patch.setattr(participant, "_is_secondary", lambda table, name: False)


def abort_discards_the_intents_of_any_primary(patch: Patcher) -> None:
    do = ResolveIntent.do
    patch.setattr(ResolveIntent, "do", lambda step, *rest: do(ResolveIntent(step.is_applied, step.run), *rest))


def fence_before_the_deadline_is_final(patch: Patcher) -> None:
    """The client is told that no attempt can commit, although a run above the fence still can."""
    do = CheckTxnStatus.do

    def mutated(check: CheckTxnStatus, key: WorkingState, operation: Any) -> Result:
        result = do(check, key, operation)
        if result.kind is FENCED and result.is_final:
            return Result(FENCED, run=result.run, code=codes.DEADLINE_EXCEEDED, is_final=True)
        return result

    patch.setattr(CheckTxnStatus, "do", mutated)
