"""Detecting replica convergence from Explain results, and pending work from node statuses."""

from __future__ import annotations

from itertools import count
from typing import Any

import pytest

from kvnode.admin import probe
from kvnode.admin.probe import ProbeError
from scripts.harness.chaos import convergence
from scripts.harness.chaos.convergence import Healed, State, state_of, unpaid_of, until_agreed


def part(version: str, value: str = "3 bytes") -> dict[str, Any]:
    return {"ballot": "b", "version": version, "etag": version, "value": value}


def replica(node: str, committed: str = "", overlay: str = "", **more: Any) -> dict[str, Any]:
    stats = {"committed": part(committed) if committed else None, "overlay": part(overlay) if overlay else None}
    return {"node": node, "accepted": None, "settled": False, **stats, **more}


def state(*replicas: dict[str, Any]) -> State:
    return state_of({"key": "k", "replicas": list(replicas)})


def stats(node: str, owed: dict[str, int] | None = None, undecided: int = 0) -> dict[str, Any]:
    return {
        "node": node,
        "hints_owed": owed or {},
        "proposals": {"undecided": undecided},
        "transactions": {"open": 0},
    }


@pytest.mark.parametrize(
    ("one", "other", "is_agreed"),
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
    one: dict[str, Any], other: dict[str, Any], is_agreed: bool
) -> None:
    """R32, R38: a settled tombstone equals an absent key, and an undecided proposal is not data."""
    assert state(one, other).is_agreed == is_agreed


def test_state_describes_each_replica_and_names_unreachable_ones() -> None:
    shown = state(
        replica("n1", "5", "6", accepted=part("7", "deleted")), replica("n2"), {"node": "n3", "error": "not connected"}
    )
    assert str(shown) == (
        "n1 holds 3 bytes (5), overlay 3 bytes (6), undecided deleted (7); n2 holds nothing; n3: not connected"
    )


def test_pending_hints_proposals_and_unreachable_nodes_are_reported() -> None:
    silent = ProbeError("cannot connect to n3")
    assert unpaid_of([stats("n1", {"n2": 3}), stats("n2", undecided=1), silent]) == {
        "n1 has 3 pending hints for n2": 3,
        "n2 has 1 undecided proposals": 1,
        "cannot connect to n3": 1,
    }
    assert unpaid_of([stats("n1")]) == {}


class ScriptedKv:
    """A fake client that returns scripted Explain results for each key in order, repeating the last one."""

    def __init__(self, **answers: list[State]) -> None:
        self.answers = answers
        self.asked: list[str] = []

    def store(self, name: str) -> ScriptedKv:
        return self

    async def explain(self, key: str, *, timeout: float) -> dict[str, Any]:
        self.asked.append(key)
        answers = self.answers[key]
        shown = answers.pop(0) if len(answers) > 1 else answers[0]
        return {"key": key, "replicas": [replica(held.node, held.versions[0]) for held in shown.replicas]}


SAME, OTHER = state(replica("n1", "5"), replica("n2", "5")), state(replica("n1", "5"), replica("n2", "4"))


@pytest.fixture
def owed(monkeypatch: pytest.MonkeyPatch) -> list[list[dict[str, Any]]]:
    """The scripted node statuses, one list per poll. The last list is repeated."""
    answers = [[stats("n1")]]

    async def statuses(nodes: Any) -> list[dict[str, Any]]:
        return [] if not nodes else answers.pop(0) if len(answers) > 1 else answers[0]

    monkeypatch.setattr(convergence, "POLL_S", 0)
    monkeypatch.setattr(probe, "statuses", statuses)
    return answers


async def test_converged_key_is_not_polled_again(owed: Any) -> None:
    kv: Any = ScriptedKv(a=[SAME], b=[OTHER, OTHER, SAME])
    healed = await until_agreed(kv, ["a", "b"], 60)
    assert (healed.keys, healed.differing) == (2, ())
    assert healed.after_s is not None
    assert kv.asked == ["a", "b", "b", "b"]


async def test_all_keys_are_rechecked_once_nothing_is_pending(owed: list[list[dict[str, Any]]]) -> None:
    """A late decision may change a key that had already converged."""
    owed[:] = [[stats("n1", undecided=1)], [stats("n1")]]
    kv: Any = ScriptedKv(a=[SAME, OTHER, SAME], b=[SAME])
    healed = await until_agreed(kv, ["a", "b"], 60, [("127.0.0.1", 1)])
    assert healed.after_s is not None
    assert kv.asked == ["a", "b", "a", "b", "a", "a", "b"][: len(kv.asked)]
    assert kv.asked.count("b") >= 2


async def test_divergent_keys_and_pending_hints_are_returned_on_timeout(owed: list[list[dict[str, Any]]]) -> None:
    owed[:] = [[stats("n1", {"n2": 1})]]
    kv: Any = ScriptedKv(a=[SAME], b=[OTHER])
    healed = await until_agreed(kv, ["a", "b"], 0, [("127.0.0.1", 1)])
    assert healed.after_s is None
    assert [state.key for state in healed.differing] == ["b"]
    assert healed.unpaid == ["n1 has 1 pending hints for n2"]


@pytest.mark.parametrize(
    ("owing", "is_healed"),
    [([5, 4, 3, 2, 1, 0], True), ([3, 3, 3, 0], False), ([3, 4, 5, 0], False), ([*range(20, -1, -1)], False)],
)
async def test_progress_extends_the_timeout_up_to_a_limit(
    owed: list[list[dict[str, Any]]], monkeypatch: pytest.MonkeyPatch, owing: list[int], is_healed: bool
) -> None:
    """Each poll takes one second here, and the timeout without progress is two seconds."""
    owed[:] = [[stats("n1", {"n2": hints} if hints else {})] for hints in owing]
    monkeypatch.setattr(convergence, "monotonic", count().__next__)
    kv: Any = ScriptedKv(a=[SAME])
    healed = await until_agreed(kv, ["a"], 2, [("127.0.0.1", 1)])
    assert (healed.after_s is not None) == is_healed


def test_convergence_result_is_formatted_for_a_table() -> None:
    assert [Healed(0, 0.1).after, Healed(3, 0.14).after, Healed(3, None, [OTHER]).after] == ["-", "0.1 s", "1 differ"]
