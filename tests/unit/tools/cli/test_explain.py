"""The output of `kvnode explain`."""

from __future__ import annotations

from typing import Any

import pytest

from kvclient.wire.values import NO_BALLOT, Ballot, Version, format_etag
from kvnode.core.model import version as v
from kvnode.tools.admin.replica_versions import ReplicaVersions, observe
from kvnode.tools.cli import explain

AT_MS = 1795327893439
OLD, NEW = v.ballot_make(AT_MS << 16, 0xAA, 1, 1), v.ballot_make(AT_MS + 61 << 16, 0xBB, 1, 7)


def copy(version: Version, text: str | None, **more: Any) -> dict[str, Any]:
    value = {"value": "deleted"} if text is None else {"value": f"{len(text)} bytes", "begins": text}
    return {"version": v.version_text(version), "etag": format_etag(version), **value, **more}


def record(ballot: Ballot, text: str | None, **more: Any) -> dict[str, Any]:
    return copy(v.version_strong(ballot, 0), text, ballot=v.ballot_text(ballot), **more)


def written(name: str, later_ms: int, text: str, base: Ballot = NO_BALLOT, **more: Any) -> dict[str, Any]:
    """Return a replica whose value is an eventual write."""
    entry = copy(v.version_eventual(base, AT_MS + later_ms << 16, 1), text)
    return replica(name, None, overlay=entry, shows=entry, **more)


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
        "strong_read": f"answers at once with ballot {v.ballot_text(NEW)}",
        "strong_read_by": "n2",
        "default_read": {"r": 1, "replicas": ["n1"]},
    }
    text = explain.format_explanation({**stats, **more}, ReplicaVersions(replicas))
    return [" ".join(line.split()) for line in text.splitlines()]


def test_each_replica_has_a_state_a_version_and_a_value() -> None:
    assert explain_lines(written("n1", 0, "3"), written("n2", 2000, "4"), {"node": "n3", "error": "no connection"}) == [
        "key \"k\" of store 's' is in partition 7: n1 (primary), n2, n3",
        "replica state version value",
        "n1 stale 06:11:33.439 UTC 3",
        "n2 current 06:11:35.439 UTC 4",
        "n3 down - (no connection)",
        "n3 did not reply; the others differ: n1 is stale",
        "get (R=1) asks n1, and returns 3",
    ]


def test_binary_data_is_abridged_to_a_few_bytes() -> None:
    *_, row, _, read = explain_lines(written("n1", 0, "PK\x03\x04\\xff\0" * 5))
    assert row.endswith(r"UTC PK\u0003\u0004\xff\u0000PK... (45 bytes)")
    assert read.endswith(r"returns PK\u0003\u0004\xff\u0000PK...")


@pytest.mark.parametrize(
    ("older", "newer", "names"),
    [
        (
            written("n1", 0, "a"),
            written("n2", 86_400_000, "b"),
            ("2026-11-22 06:11:33.439 UTC", "2026-11-23 06:11:33.439 UTC"),
        ),
        (
            written("n1", 500, "a"),
            replica("n2", record(OLD, "b", created_ms=AT_MS)),
            ("#1 06:11:33.939 UTC", "#2 06:11:33.439 UTC"),
        ),
        (
            replica("n1", None, shows=copy(v.version_initial(AT_MS), "a")),
            written("n2", 0, "b"),
            ("#1 06:11:33.439 UTC", "#2 06:11:33.439 UTC"),
        ),
    ],
)
def test_short_versions_always_show_their_order(older, newer, names) -> None:
    assert explain_lines(older, newer)[2:4] == [f"n1 stale {names[0]} a", f"n2 current {names[1]} b"]


def test_no_replica_is_called_current_while_most_are_down() -> None:
    lines = explain_lines(written("n1", 0, "3"), *({"node": name, "error": "no reply"} for name in ("n2", "n3")))
    assert (lines[2], lines[5]) == (
        "n1 unknown 06:11:33.439 UTC 3",
        "n2, n3 did not reply, so a newer version may exist",
    )


def test_a_tombstone_that_is_being_purged_is_not_the_newest_version() -> None:
    """R38."""
    purging = replica("n1", record(NEW, None), settled=True), replica("n2", record(NEW, None))
    assert "the replicas agree" in explain_lines(*purging, replica("n3", None))
    assert "the replicas differ: n1, n2 are stale" in explain_lines(*purging, written("n3", 900, "again"))


def test_the_paxos_state_follows_with_short_ballots() -> None:
    first = written("n1", 9, "e", OLD, committed=record(OLD, "old"), promised="up to 1795327893600.65535")
    others = (replica(name, record(OLD, "old"), accepted=record(NEW, "new")) for name in ("n2", "n3"))
    assert explain_lines(first, *others)[-6:] == [
        "Paxos on n1: committed b1 = old, an eventual write based on b1, promised b3",
        "Paxos on n2, n3: committed b1, accepted b2 = new",
        "b1: by n1, in a series begun at 2026-11-22 06:11:33.439 UTC",
        "b2: by node 00000000000000bb, in a series begun at 2026-11-22 06:11:33.500 UTC",
        "b3: all ballots up to 2026-11-22 06:11:33.600 UTC, promised at node startup",
        "get --consistency strong: n2 answers at once with ballot b2",
    ]


@pytest.mark.parametrize(
    ("expires_ms", "remark", "result"), [(1, "expired", "nothing"), (7258118400000, "until 2200-01-01T00:00:00Z", "x")]
)
def test_an_expired_value_is_not_predicted(expires_ms: int, remark: str, result: str) -> None:
    lines = explain_lines(replica("n1", record(OLD, "x", expires_ms=expires_ms)))
    assert lines[2].endswith(f"x ({remark})")
    assert f"get (R=1) asks n1, and returns {result}" in lines


def test_a_read_that_may_miss_the_newest_version_has_several_results() -> None:
    replicas = written("n1", 0, "a"), written("n2", 1, "b"), written("n3", 2, "c")
    lines = explain_lines(*replicas, default_read={"r": 2, "replicas": ["n1", "n2", "n3"]})
    assert lines[-1] == "get (R=2) returns b or c, depending on which replicas reply first"


def test_a_replica_of_a_crdt_is_stale_if_it_lacks_any_operation() -> None:
    one, other = record(OLD, "5", operations={"rounds": 1}), record(NEW, "2", operations={"0000000000": 1200})
    lines = explain_lines(replica("n1", None, shows=one), replica("n2", None, shows=other), together=record(NEW, "7"))
    assert lines[2:4] == ["n1 stale 1 operation 5", "n2 stale 1,200 operations 2"]
    assert lines[-3:] == [
        "n1 has operations: 1 from rounds; 1,200 missing",
        "n2 has operations: 1,200 from n1; 1 missing",
        "merging the connected replicas would give 7",
    ]


def test_a_locked_key_shows_the_transaction_its_age_and_its_primary() -> None:
    held_by = {"transaction": "5f0c/17", "for_s": 0.84, "decided_at": "users/ada", "only_checks": False}
    lines = explain_lines(replica("n1", record(OLD, "old")), held_by=held_by, owes=["users/bob", "users/cy"])
    assert "locked by transaction 5f0c/17 (write) for 0.8 s; its primary key is users/ada" in lines
    assert (
        "this is the primary key of a committed transaction that may still have intents on users/bob, users/cy" in lines
    )


@pytest.mark.parametrize(("reported", "name"), [({"created_ms": AT_MS + 5000}, "06:11:38.439 UTC"), ({}, "#1")])
def test_a_strong_write_is_never_dated_by_its_ballot(reported: dict[str, int], name: str) -> None:
    assert explain_lines(replica("n1", record(OLD, "x", **reported)))[2] == f"n1 current {name} x"


@pytest.mark.parametrize(
    ("looks", "state", "note"),
    [
        pytest.param([(2, 1), (4, 3)], "writing", "have a write in progress", id="a loop of puts"),
        pytest.param([(2, 1), (2, 1), (2, 2)], "current", "agree", id="one slow write"),
        pytest.param([(2, 1), (4, 1), (6, 1)], "stale", "differ: n2 is stale", id="a replica that gets no writes"),
        pytest.param([(9, 1), (10, 2), (11, 3)], "stale", "differ: n2 is stale", id="a replica that is far behind"),
        pytest.param([(1, 1)], "current", "agree", id="one look is enough"),
    ],
)
async def test_a_replica_is_stale_only_if_it_lacks_what_an_earlier_look_found(
    looks: list[tuple[int, int]], state: str, note: str
) -> None:
    """Each look has the times of the versions on n1 and n2."""
    left = iter(looks)

    async def look() -> dict[str, Any]:
        first, second = next(left)
        return {"replicas": [written("n1", first, "a"), written("n2", second, "b")], "differ": False}

    stats, versions = await observe(look)
    assert (versions.state("n2"), explain._agreement(stats, versions)) == (state, f"the replicas {note}")
    assert next(left, None) is None


def test_no_replica_is_current_while_a_newer_version_is_accepted() -> None:
    """The write was acknowledged, and its coordinator died before it could tell the others."""
    survivors = (replica(name, record(OLD, "old"), accepted=record(NEW, "new")) for name in ("n2", "n3"))
    lines = explain_lines({"node": "n1", "error": "no connection"}, *survivors)
    assert [line.split()[1] for line in lines[2:5]] == ["down", "writing", "writing"]
    assert "a newer version is accepted but not committed" in " ".join(lines)


def test_a_proposal_that_a_later_round_has_overruled_is_no_write_in_progress() -> None:
    lost = v.ballot_make(AT_MS + 30 << 16, 0xAA, 1, 2)
    kept = record(OLD, "old") | {"ballot": v.ballot_text(NEW)}
    versions = ReplicaVersions([replica("n1", kept), replica("n2", record(OLD, "old"), accepted=record(lost, "lost"))])
    assert versions.nodes("current") == ["n1", "n2"]
