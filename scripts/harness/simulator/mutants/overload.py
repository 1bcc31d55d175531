"""Mutants that let a burst or slow links create more work than the nodes can finish (R209-R211).

The history checkers ignore waiting times, so the schedules of test_overload.py and test_busy_keys.py catch these.
"""

from __future__ import annotations

from kvclient.ops.locks.lock_queue import LockQueue
from kvclient.ops.requests import strong_write
from kvclient.ops.requests.context import ClientContext
from kvclient.ops.requests.strong_write import StrongAttempts
from kvclient.state.key_turns import KeyTurns
from kvnode.core.health import NodeHealth
from kvnode.server.cluster.peers import Peers
from kvnode.server.cluster.rpc import EXPIRED, NoReply, Waiting
from kvnode.server.coordinator.admission import Admission
from kvnode.server.coordinator.scheduling.window import Window, Windows
from kvnode.server.coordinator.txn.participants import Participants
from kvnode.server.coordinator.txn.two_phase_commit import Transactions
from kvnode.server.repair.txn_recovery import TxnRecovery
from scripts.harness.simulator.patching import Patcher


def windows_admit_everything(patch: Patcher) -> None:
    patch.setattr(Window, "admits", lambda window, request: True)


def writes_do_not_speed_up_the_purge(patch: Patcher) -> None:
    """R230. tests/unit/server/repair/purge/test_pace.py catches this one."""
    patch.setattr("kvnode.server.repair.purge.scheduler._TOKENS_PER_CHECK", 0)


def values_in_flight_have_no_limit(patch: Patcher) -> None:
    """R231. tests/unit/server/coordinator/test_admission.py catches this one."""
    patch.setattr(Admission, "_exceeds_bytes", lambda admission, message: False)


def limit_is_fixed(patch: Patcher) -> None:
    patch.setattr(Window, "leave", Window._free)


def target_ignores_latency(patch: Patcher) -> None:
    patch.setattr(Window, "_follow_latency", lambda window: None)


def transactions_share_one_window(patch: Patcher) -> None:
    patch.setattr(Windows, "of_transaction", lambda windows, weight: windows._large)


def shed_attempt_counts(patch: Patcher) -> None:
    patch.setattr(StrongAttempts, "_was_only_shed", lambda loop, reply: False)


def late_step_is_sent_again(patch: Patcher) -> None:
    def give_up(*_: object) -> Waiting[NoReply]:
        yield from ()
        return EXPIRED

    patch.setattr(Participants, "_await_late_reply", give_up)


def timeouts_ignore_round_trips(patch: Patcher) -> None:
    patch.setattr(Peers, "round_trip_s", lambda peers, index: 0.0)
    patch.setattr(NodeHealth, "on_quorum_trip", lambda *arguments: None)


def recovery_repeats_own_work(patch: Patcher) -> None:
    patch.setattr(Transactions, "is_finishing", lambda transactions, key, name: False)


def recovery_overtakes_live_coordinator(patch: Patcher) -> None:
    patch.setattr(TxnRecovery, "_are_responsive", lambda recovery, primary: False)


def every_turn_waits_for_coordinator(patch: Patcher) -> None:
    """R211. tests/unit/server/repair/test_txn_recovery.py catches this one."""
    wait_s = TxnRecovery._wait_s
    patch.setattr(
        TxnRecovery, "_wait_s", lambda recovery, primary, turn, keys: turn * wait_s(recovery, primary, 1, keys)
    )


def recovery_is_unlimited(patch: Patcher) -> None:
    patch.setattr(TxnRecovery, "_is_busy", lambda recovery: False)


def no_key_is_hot(patch: Patcher) -> None:
    patch.setattr(ClientContext, "is_hot", lambda context, name: False)
    patch.setattr(strong_write, "_is_excess", lambda call, reply: False)


def oldest_waiter_always_goes_first(patch: Patcher) -> None:
    """No waiter seems to have used half of its timeout."""
    take = KeyTurns.take
    patch.setattr(KeyTurns, "take", lambda turns, deadline_s, timeout_s: take(turns, deadline_s, 0.0))


def commit_is_sent_without_time_to_finish(patch: Patcher) -> None:
    patch.setattr(KeyTurns, "commit_needs_s", lambda turns, timeout_s: 0.0)


def waiter_takes_its_place_with_it(patch: Patcher) -> None:
    patch.setattr(LockQueue, "pass_on_place", lambda queue, waiter: None)
