"""Detecting replica convergence from Explain results, and pending work from node statuses."""

from __future__ import annotations

from itertools import count
from typing import Any

import pytest

from kvnode.tools.admin import probe
from kvnode.tools.admin.probe import ProbeError
from scripts.harness.chaos import convergence
from scripts.harness.chaos.convergence import (
    Convergence,
    KeyReplicas,
    parse_explain,
    pending_work,
    wait_for_convergence,
)


def part(version: str, value: str = "3 bytes") -> dict[str, Any]:
    return {"ballot": "b", "version": version, "etag": version, "value": value}


def replica(node: str, committed: str = "", overlay: str = "", **more: Any) -> dict[str, Any]:
    stats = {"committed": part(committed) if committed else None, "overlay": part(overlay) if overlay else None}
    return {"node": node, "accepted": None, "settled": False, **stats, **more}


def state(*replicas: dict[str, Any]) -> KeyReplicas:
    return parse_explain({"key": "k", "replicas": list(replicas)})


def stats(node: str, scripted_statuses: dict[str, int] | None = None, undecided: int = 0) -> dict[str, Any]:
    return {
        "node": node,
        "hints_owed": scripted_statuses or {},
        "proposals": {"undecided": undecided},
        "transactions": {"open": 0},
    }


@pytest.mark.parametrize(
    ("one", "other", "is_converged"),
    [
        (replica("n1"), replica("n2"), True),
        (replica("n1", "5"), replica("n2", "5"), True),
        (replica("n1", "5", "6"), replica("n2", "5", "6"), True),
        (replica("n1", "5"), replica("n2", "4"), False),
        (replica("n1", "5"), replica("n2"), False),
        (replica("n1", "5", "6"), replica("n2", "5", "7"), False),
        (replica("n1", "5", "6"), replica("n2", "5"), False),
        (replica("n1", "5"), {"node": "n2", "error": "not connected"}, False),
        (replica("n1", "5", settled=True), replica("n2"), True),
        (replica("n1", "5", settled=True), replica("n2", "5"), False),
        (replica("n1", "5", accepted=part("7")), replica("n2", "5"), True),
    ],
)
def test_replicas_have_converged_if_anti_entropy_would_exchange_nothing(
    one: dict[str, Any], other: dict[str, Any], is_converged: bool
) -> None:
    """R32, R38: a settled tombstone equals an absent key, and an undecided proposal is not data."""
    assert state(one, other).is_converged == is_converged


def test_state_describes_each_replica_and_names_unreachable_ones() -> None:
    result = state(
        replica("n1", "5", "6", accepted=part("7", "deleted")), replica("n2"), {"node": "n3", "error": "not connected"}
    )
    assert str(result) == (
        "n1 holds 3 bytes (5), overlay 3 bytes (6), undecided deleted (7); n2 holds nothing; n3: not connected"
    )


def test_pending_hints_proposals_and_unreachable_nodes_are_reported() -> None:
    silent = ProbeError("cannot connect to n3")
    assert pending_work([stats("n1", {"n2": 3}), stats("n2", undecided=1), silent]) == {
        "n1 has 3 pending hints for n2": 3,
        "n2 has 1 undecided proposals": 1,
        "cannot connect to n3": 1,
    }
    assert pending_work([stats("n1")]) == {}


class ScriptedKv:
    """A fake client that returns scripted Explain results for each key in order, repeating the last one."""

    def __init__(self, **replies: list[KeyReplicas]) -> None:
        self.replies = replies
        self.explained: list[str] = []

    def store(self, name: str) -> ScriptedKv:
        return self

    async def explain(self, key: str, *, timeout: float) -> dict[str, Any]:
        self.explained.append(key)
        replies = self.replies[key]
        result = replies.pop(0) if len(replies) > 1 else replies[0]
        return {"key": key, "replicas": [replica(held.node, held.versions[0]) for held in result.replicas]}


SAME, OTHER = state(replica("n1", "5"), replica("n2", "5")), state(replica("n1", "5"), replica("n2", "4"))


@pytest.fixture
def scripted_statuses(monkeypatch: pytest.MonkeyPatch) -> list[list[dict[str, Any]]]:
    """The scripted node statuses, one list per poll. The last list is repeated."""
    replies = [[stats("n1")]]

    async def statuses(nodes: Any) -> list[dict[str, Any]]:
        return [] if not nodes else replies.pop(0) if len(replies) > 1 else replies[0]

    monkeypatch.setattr(convergence, "POLL_S", 0)
    monkeypatch.setattr(probe, "statuses", statuses)
    return replies


async def test_converged_key_is_not_polled_again(scripted_statuses: Any) -> None:
    kv: Any = ScriptedKv(a=[SAME], b=[OTHER, OTHER, SAME])
    converged = await wait_for_convergence(kv, ["a", "b"], 60)
    assert (converged.keys, converged.differing) == (2, ())
    assert converged.after_s is not None
    assert kv.explained == ["a", "b", "b", "b"]


async def test_all_keys_are_rechecked_once_nothing_is_pending(scripted_statuses: list[list[dict[str, Any]]]) -> None:
    """A late decision may change a key that had already converged."""
    scripted_statuses[:] = [[stats("n1", undecided=1)], [stats("n1")]]
    kv: Any = ScriptedKv(a=[SAME, OTHER, SAME], b=[SAME])
    converged = await wait_for_convergence(kv, ["a", "b"], 60, [("127.0.0.1", 1)])
    assert converged.after_s is not None
    assert kv.explained == ["a", "b", "a", "b", "a", "a", "b"][: len(kv.explained)]
    assert kv.explained.count("b") >= 2


async def test_divergent_keys_and_pending_hints_are_returned_on_timeout(
    scripted_statuses: list[list[dict[str, Any]]],
) -> None:
    scripted_statuses[:] = [[stats("n1", {"n2": 1})]]
    kv: Any = ScriptedKv(a=[SAME], b=[OTHER])
    converged = await wait_for_convergence(kv, ["a", "b"], 0, [("127.0.0.1", 1)])
    assert converged.after_s is None
    assert [state.key for state in converged.differing] == ["b"]
    assert converged.pending == ["n1 has 1 pending hints for n2"]


@pytest.mark.parametrize(
    ("pending_counts", "is_converged"),
    [([5, 4, 3, 2, 1, 0], True), ([3, 3, 3, 0], False), ([3, 4, 5, 0], False), ([*range(20, -1, -1)], False)],
)
async def test_progress_extends_the_timeout_up_to_a_limit(
    scripted_statuses: list[list[dict[str, Any]]],
    monkeypatch: pytest.MonkeyPatch,
    pending_counts: list[int],
    is_converged: bool,
) -> None:
    """Each poll takes one second here, and the timeout without progress is two seconds."""
    scripted_statuses[:] = [[stats("n1", {"n2": hints} if hints else {})] for hints in pending_counts]
    monkeypatch.setattr(convergence, "monotonic", count().__next__)
    kv: Any = ScriptedKv(a=[SAME])
    converged = await wait_for_convergence(kv, ["a"], 2, [("127.0.0.1", 1)])
    assert (converged.after_s is not None) == is_converged


@pytest.mark.parametrize("nodes", [[], [("127.0.0.1", 1)]])
@pytest.mark.parametrize("is_repaired", [True, False])
async def test_a_difference_that_a_slow_pass_finds_gets_the_whole_timeout(
    scripted_statuses, monkeypatch, nodes, is_repaired
) -> None:
    """Reading all keys takes as long as the timeout. A purge makes "b" differ briefly during the second pass."""
    kv: Any = ScriptedKv(a=[OTHER, SAME] if is_repaired else [OTHER], b=[SAME, OTHER, SAME], c=[SAME])
    monkeypatch.setattr(convergence, "monotonic", lambda: len(kv.explained))
    converged = await wait_for_convergence(kv, ["a", "b", "c"], 3, nodes)
    assert [each.key for each in converged.differing] == ([] if is_repaired else ["a"])


def test_convergence_result_is_formatted_for_a_table() -> None:
    assert [Convergence(0, 0.1).after, Convergence(3, 0.14).after, Convergence(3, None, [OTHER]).after] == [
        "-",
        "0.1 s",
        "1 differ",
    ]
