"""The output of `kvnode explain`."""

from __future__ import annotations

from typing import Any

from kvnode.tools.cli import explain

OLD, NEW = "1795327893439.0@00000000000000aa/1#1", "1795327893500.2@00000000000000bb/1#7"


def record(ballot: str, text: str, **more: Any) -> dict[str, Any]:
    return {"ballot": ballot, "version": f"{ballot} + 0", "value": f"{len(text)} bytes", "begins": text, **more}


def replica(name: str, state: dict[str, Any] | None, promised: str = "-", **more: Any) -> dict[str, Any]:
    base = {"node": name, "promised": promised, "accepted": None, "committed": state, "overlay": None, "shows": state}
    return {**base, **more}


def explain_lines(*replicas: dict[str, Any], **more: Any) -> list[str]:
    stats = {
        "key": "k",
        "store": "s",
        "partition": 7,
        "preference": ["n1", "n2"],
        "consistency": "eventual",
        "node_ids": {"n1": "00000000000000aa"},
        "replicas": replicas,
        "differ": False,
        "strong_read": f"answers at once with ballot {NEW}",
        "strong_read_by": "n2",
        "eventual_read_by": "n1",
    }
    return explain.format_explanation({**stats, **more}).splitlines()


def test_ballots_get_ordered_short_names_and_a_legend() -> None:
    lines = explain_lines(replica("n1", record(OLD, "old"), NEW), replica("n2", record(NEW, "new"), NEW), differ=True)
    assert lines[0] == "key \"k\" of store 's' is in partition 7: n1 (primary), n2"
    assert [line.split() for line in lines[1:4]] == [
        ["replica", "state", "ballot", "value", "promised"],
        ["n1", "committed", "b1", "old", "(3", "bytes)", "b2"],
        ["n2", "committed", "b2", "new", "(3", "bytes)", "b2"],
    ]
    assert lines[4:] == [
        "b1: 2026-11-22 06:11:33.439 by n1",
        "b2: 2026-11-22 06:11:33.500 by node 00000000000000bb",
        "the replicas differ",
        "get (eventual by default): n1 returns old (3 bytes)",
        "get --consistency strong: n2 answers at once with ballot b2",
    ]


def test_an_unreachable_replica_is_listed_with_the_reason() -> None:
    silent = {"node": "n2", "error": "no connection"}
    assert "n2 did not reply" in explain_lines(replica("n1", None), silent)
    lines = explain_lines(replica("n1", None), silent, replica("n3", None))
    assert [line.split()[:4] for line in lines[2:4]] == [["n1", "absent", "-", "-"], ["n2", "no", "reply", "-"]]
    assert "n2 did not reply; the others agree" in lines
    assert "get (eventual by default): n1 returns nothing (the key is absent)" in lines


def test_an_eventual_write_shows_its_base_ballot() -> None:
    entry = {"version": f"{OLD} + 1795327893999.0@00000000000000aa", "value": "1 byte", "begins": "e"}
    over, alone = entry, {**entry, "version": "no strong change + 1795327893999.0@00000000000000aa"}
    lines = explain_lines(replica("n1", record(OLD, "old"), overlay=over), replica("n2", None, overlay=alone))
    assert lines[3].split() == ["n1", "eventual", "based", "on", "b1", "e", "(1", "byte)", "-"]
    assert lines[4].split() == ["n2", "eventual", "-", "e", "(1", "byte)", "-"]


def test_expiry_times_and_startup_promises_are_shown() -> None:
    expiring = record(OLD, "x", expires_ms=1795327893439)
    lines = explain_lines(replica("n1", expiring, "up to 1795327893600.65535"), strong_read="runs a round")
    assert "until 2026-11-22T06:11:33Z" in lines[2]
    assert "b2: all ballots up to 2026-11-22 06:11:33.600, promised at node startup" in lines


def test_a_crdt_value_shows_each_replicas_operations_and_the_merged_result() -> None:
    def counted(begins: str, **operations: int) -> dict[str, Any]:
        return {"version": "-", "value": "1 byte", "begins": begins, "operations": operations}

    few, all_of_them = counted("5", rounds=1), {**counted("7"), "operations": {"0000000000": 1200, "rounds": 1}}
    lines = explain_lines(
        replica("n1", few), replica("n2", None), {"node": "n3", "error": "down"}, together=all_of_them
    )
    assert lines[-6:-2] == [
        "n1 has operations: 1 from rounds; 1,200 missing",
        "n2 has no operations; 1,201 missing",
        "merging all operations would give 7 (1 byte)",
        "n3 did not reply; the others agree",
    ]


def test_a_locked_key_shows_the_transaction_its_age_and_its_primary() -> None:
    held_by = {"transaction": "5f0c/17", "for_s": 0.84, "decided_at": "users/ada", "only_checks": False}
    lines = explain_lines(replica("n1", record(OLD, "old")), held_by=held_by, owes=["users/bob", "users/cy"])
    assert "locked by transaction 5f0c/17 (write) for 0.8 s; its primary key is users/ada" in lines
    assert (
        "this is the primary key of a committed transaction that may still have intents on users/bob, users/cy" in lines
    )
