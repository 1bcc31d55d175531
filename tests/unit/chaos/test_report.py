"""The verdict on a chaos run, and its well-formed, self-contained HTML report."""

from __future__ import annotations

import re
from dataclasses import replace
from html.parser import HTMLParser
from pathlib import Path
from typing import Any

import pytest

from kvnode.local import daemon, statefile
from kvnode.local.child import Child
from kvnode.testing.checker.operation import Mode, Operation
from kvnode.testing.checker.report import CheckerResult, Report
from kvnode.testing.history.reporting.client_stats import SECOND_NS
from scripts import chaos
from scripts.harness.chaos import cluster, report, schedule, verdict
from scripts.harness.chaos.cluster import LostDisk, NodeExit
from scripts.harness.chaos.convergence import Convergence, KeyReplicas, ReplicaState
from scripts.harness.chaos.cpu_pressure import Cpu
from scripts.harness.chaos.crdt_check import CrdtHistory, Observation
from scripts.harness.chaos.nemeses.registry import NEMESES
from scripts.harness.chaos.run import RunLog, Window
from scripts.harness.chaos.workload import FailedOperation, FailedRead

VOID = {"meta"}


class Balance(HTMLParser):
    """An HTML parser that asserts that tags are properly nested."""

    def __init__(self) -> None:
        super().__init__()
        self.open: list[str] = []

    def handle_starttag(self, tag: str, attrs: object) -> None:
        if tag not in VOID:
            self.open.append(tag)

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag


@pytest.fixture
def run_log() -> RunLog:
    plan = schedule.make(28, 1)
    made = RunLog(plan, 3, "simulated", 0, 9 * SECOND_NS, 9 * SECOND_NS, 10 * SECOND_NS)
    made.windows = [Window(plan.windows[0], 4 * SECOND_NS, 6 * SECOND_NS, [(4 * SECOND_NS, "<n1> & n2")])]
    made.operations = [
        Operation(number, 0, "write", "k", f"v{number}", call_ns=number * SECOND_NS // 4,
                  return_ns=number * SECOND_NS // 4 + 1_000_000, status="ok")
        for number in range(40)
    ]  # fmt: skip
    return made


def test_report_is_well_formed_and_self_contained(run_log: RunLog) -> None:
    page = report.page(run_log, verdict.check_run(run_log))
    balance = Balance()
    balance.feed(page)
    assert balance.open == []
    assert not re.search(r"https?:|<script|<link|src=|url\(|@import", page)
    assert "prefers-color-scheme: dark" in page


def test_event_messages_are_html_escaped(run_log: RunLog) -> None:
    assert "&lt;n1&gt; &amp; n2" in report.page(run_log, verdict.check_run(run_log))


def test_keys_and_values_stay_text_in_the_report_and_on_the_terminal(run_log: RunLog, capsys, monkeypatch) -> None:
    key, value = "k\x1b[m\u202e", "v\x9b\u202e"
    run_log.operations = [replace(operation, key=key) for operation in run_log.operations]
    stale = replace(run_log.operations[-1], index=40, process=1, f="read", value=None, saw=value)
    run_log.operations.append(stale)
    result = verdict.check_run(run_log)
    monkeypatch.setattr(verdict.Verdict, "unchecked", [("linear", key)])
    chaos._print_results(run_log, result, None)
    for text in (capsys.readouterr().out, report.page(run_log, result)):
        assert "k\\u001b[m\\u202e" in text
        assert not set(text) & set("\x1b\x9b\u202e")


def test_clean_run_reports_no_violation(run_log: RunLog) -> None:
    result = verdict.check_run(run_log)
    assert result.is_ok
    assert "No violation" in report.page(run_log, result)


def test_lost_write_is_a_violation_with_a_timeline(run_log: RunLog) -> None:
    last = run_log.operations[-1]
    run_log.operations.append(
        Operation(40, 1, "read", "k", call_ns=last.call_ns + 2_000_000, return_ns=last.call_ns + 3_000_000,
                  status="ok", saw="v3")
    )  # fmt: skip
    result = verdict.check_run(run_log)
    page = report.page(run_log, result)
    assert not result.is_ok
    assert '<div class="timeline"><svg' in page
    assert 'class="banner bad"' in page


@pytest.mark.parametrize(
    ("where", "what"),
    [
        ("unexpected_exits", NodeExit("n1", "exited with code 1")),
        ("errors", "n1 does not serve"),
        ("failed_reads", FailedRead("k", "strong", "n1", "n1 did not answer in time")),
    ],
)
def test_node_exits_harness_errors_and_failed_final_reads_are_violations(
    run_log: RunLog, where: str, what: object
) -> None:
    getattr(run_log, where).append(what)
    assert len(verdict.check_run(run_log).violations) == 1


def test_divergent_replicas_are_reported_with_states_and_recent_operations(run_log: RunLog) -> None:
    held = tuple(
        ReplicaState(node, (version, ""), f"1 byte ({version})") for node, version in (("n1", "5"), ("n2", "4"))
    )
    run_log.converged = {
        "at the end": Convergence(40, None, [KeyReplicas("k", held)], ["n1 has 3 pending hints for n2"])
    }
    result = verdict.check_run(run_log)
    assert result.violations == [
        "repair: k: at the end, its replicas did not converge: n1 holds 1 byte (5); n2 holds 1 byte (4)",
        "pending work: n1: at the end, n1 has 3 pending hints for n2",
    ]
    finding = next(j for j in result.checks if j.name == "repair").violations[0].finding
    assert finding is not None
    assert [operation.index for operation in finding.evidence] == list(range(28, 40))
    page = report.page(run_log, result)
    assert "1 differ" in page
    assert '<div class="timeline"><svg' in page


def test_converged_replicas_are_reported_with_their_timings(run_log: RunLog) -> None:
    run_log.converged = {"after the last fault": Convergence(40, 1.25), "at the end": Convergence(41, 0.0)}
    result = verdict.check_run(run_log)
    assert result.is_ok
    results = {check.name: (check.verdict, check.checked) for check in result.checks}
    assert results["repair"] == ("holds", "40 keys after the last fault: 1.2 s, 41 keys at the end: 0.0 s")
    assert results["pending work"] == ("holds", "3 nodes")


@pytest.mark.parametrize(("keys", "unknown", "is_ok"), [(40, 1, True), (40, 2, False), (300, 3, True), (300, 4, False)])
def test_too_many_unchecked_keys_are_a_violation(
    run_log: RunLog, monkeypatch: pytest.MonkeyPatch, keys: int, unknown: int, is_ok: bool
) -> None:
    """Unchecked keys weaken the result, so they are reported even when the run passes."""
    result = CheckerResult("linear", "It is.", keys, unknown=[f"k{number}" for number in range(unknown)])
    monkeypatch.setattr(verdict, "check_history", lambda operations, setup: Report(1, keys, {}, [result]))
    run_result = verdict.check_run(run_log)
    assert run_result.is_ok == is_ok
    assert f"NOT CHECKED: {unknown} keys (k0 by linear" in str(run_result)
    assert f"{unknown} keys not checked" in report.page(run_log, run_result)


@pytest.mark.parametrize(
    ("outcomes", "reply", "final_values", "message"),
    [
        (["applied", "unknown", "not applied"], 1, [5, 5], ""),
        (["applied", "unknown", "not applied"], 1, [1, 1], ""),
        (["applied", "applied"], 1, [5, 4], "final value on n2: operation 0 (applied) is counted 0 times in 4"),
        (["applied"], 1, [2, 2], "final value on n1: operation 0 (applied) is counted 2 times in 2"),
        (["applied", "unknown"], 1, [9, 9], "final value on n1: operation 1 (unknown) is counted 2 times in 9"),
        (["applied", "not applied"], 5, [1, 1], "a reply: operation 1 (not applied) is counted 1 times in 5"),
        (["applied"], None, [1, 1], "a reply: operation 0 (applied) is counted 0 times in None"),
        (["applied", "unknown"], 1, [5, 1], "the nodes have different final values: {'n1': 5, 'n2': 1}"),
        (["applied"], ["0"], [["0"], None], "final value on n2: operation 0 (applied) is counted 0 times in None"),
    ],
)
def test_crdt_operations_must_count_according_to_their_outcomes(
    run_log: RunLog, outcomes: list[str], reply: Any, final_values: list[Any], message: str
) -> None:
    """R88: an applied operation counts once, an unknown one at most once, a rejected one never. All replicas agree."""
    by_node = dict(zip(("n1", "n2"), final_values, strict=True))
    run_log.crdt_history = {
        "k": CrdtHistory(outcomes, observations=[Observation("a reply", reply, frozenset({0}))], final_values=by_node)
    }
    assert verdict.check_run(run_log).violations[:1] == ([f"CRDTs: k: {message}"] if message else [])


@pytest.mark.parametrize(
    ("outcome", "final_values", "is_ok"),
    [
        ("applied", 4**2, True),
        ("applied", 4**1 + 4**2, True),  # an eventual add that the delete may not have observed
        ("applied", 4**0 + 4**2, False),
        ("applied", 4**1, False),
        ("unknown", 0, True),
        ("unknown", 4**0 + 4**1 + 4**2, True),
        ("not applied", 4**0 + 4**1 + 4**2, True),
        ("not applied", 4**1 + 4**2, False),
    ],
)
def test_crdt_delete_removes_observed_adds_and_keeps_later_ones(
    run_log: RunLog, outcome: str, final_values: int, is_ok: bool
) -> None:
    """R84, R87: a quorum acknowledged the first add and one replica the second; the third follows the delete."""
    crdt_history = CrdtHistory(["applied", "applied"], final_values={"n1": final_values})
    crdt_history.on_delete(frozenset({0}), outcome)
    crdt_history.outcomes[crdt_history.begin()] = "applied"
    run_log.crdt_history = {"k": crdt_history}
    assert verdict.check_run(run_log).is_ok == is_ok


LOST = LostDisk("n1", 2 * SECOND_NS, 3 * SECOND_NS)


@pytest.mark.parametrize(
    ("at_s", "node", "copies", "lost", "is_ok"),
    [
        (2.5, "n1", 1, LOST, True),
        (2.5, "", 1, LOST, True),  # the client could have used any node
        (2.5, "n2", 1, LOST, False),
        (2.5, "n2", 1, LOST._replace(node=""), True),  # the cluster had more nodes than replicas
        (2.5, "n1", 2, LOST, False),
        (1.9, "n1", 1, LOST, True),  # called before the replicas were confirmed equal, returned afterwards
        (1.7, "n1", 1, LOST, False),
        (3.1, "n1", 1, LOST, False),
    ],
)
def test_lost_disk_excuses_only_eventual_writes_with_no_other_copy(
    run_log: RunLog, at_s: float, node: str, copies: int, lost: LostDisk, is_ok: bool
) -> None:
    """R44: writes stored on several disks, or on another node, must survive."""
    at_ns, end_ns = round(at_s * SECOND_NS), round((at_s + 0.2) * SECOND_NS)
    write = Operation(0, 0, "write", "e", "x", mode="eventual", call_ns=at_ns, return_ns=end_ns, status="ok", node=node)
    read = Operation(1, 1, "read", "e", call_ns=8 * SECOND_NS, return_ns=9 * SECOND_NS, status="ok", is_final=True)
    run_log.operations = [replace(write, copies=copies), read]
    run_log.lost = [lost]
    assert verdict.check_run(run_log).is_ok == is_ok
    crdt_history = CrdtHistory(
        ["applied"], final_values={"n1": 0}, single_copy={0: (node, at_ns, end_ns)} if copies == 1 else {}
    )
    run_log.operations, run_log.crdt_history = [], {"k": crdt_history}
    assert verdict.check_run(run_log).is_ok == is_ok


@pytest.mark.parametrize(
    ("faults", "at_s", "is_ok"),
    [("join", 5, False), ("join", 7, True), ("kill-one", 5, True), ("join+kill-one", 5, True)],
)
def test_strong_failure_during_only_a_membership_change_is_a_violation(
    run_log: RunLog, faults: str, at_s: int, is_ok: bool
) -> None:
    run_log.windows[0].nemeses = tuple(NEMESES[name] for name in faults.split("+"))
    run_log.failures = [FailedOperation(at_s * SECOND_NS, f"read of k{number}: unknown: late") for number in range(3)]
    message = ["changes: join: 3 strong operations failed (read of k0, ...): unknown: late"]
    assert verdict.check_run(run_log).violations == ([] if is_ok else message)


@pytest.mark.parametrize(
    ("faults", "at_s", "is_ok"),
    [
        ("rotate-ca", 5, False),
        ("rotate-certs", 5, False),
        ("rotate-ca", 7, False),  # old connections close after the window
        ("rotate-ca+kill-one", 5, True),
        ("join", 5, True),
    ],
)
def test_any_failure_during_only_a_certificate_rotation_is_a_violation(
    run_log: RunLog, faults: str, at_s: int, is_ok: bool
) -> None:
    """S7: certificate rotation must not affect clients."""
    run_log.windows[0].nemeses = tuple(NEMESES[name] for name in faults.split("+"))
    run_log.failures = [FailedOperation(at_s * SECOND_NS, "add to k: unknown: late", needs_majority_only=False)]
    message = [f"rotation: {faults}: 1 operations failed (add to k, ...): unknown: late"]
    assert verdict.check_run(run_log).violations == ([] if is_ok else message)


def test_incomplete_membership_change_is_a_violation(run_log: RunLog) -> None:
    run_log.unsettled = []
    assert verdict.check_run(run_log).is_ok
    run_log.unsettled = ["n2 is dropping moved data"]
    assert verdict.check_run(run_log).violations == ["ring: ring: n2 is dropping moved data"]


def test_reads_with_the_same_error_are_one_violation(run_log: RunLog) -> None:
    run_log.failed_reads = [FailedRead(f"k{number}", "strong", "n1", "late") for number in range(100)]
    (message,) = verdict.check_run(run_log).violations
    assert message == "liveness: n1: 100 strong reads failed (k0, k1, k2, ...): late"


@pytest.mark.parametrize("mode", ["strong", "eventual"])
def test_node_that_accepts_no_writes_after_recovery_is_a_violation(run_log: RunLog, mode: Mode) -> None:
    refused = Operation(0, 0, "write", "k", mode=mode, call_ns=run_log.rest_ns, return_ns=run_log.rest_ns,
                        status="fail", node="n1", error="no")  # fmt: skip
    run_log.operations += [replace(refused, index=100 + number, value=f"w{number}") for number in range(3)]
    (message,) = verdict.check_run(run_log).violations
    assert message == f"liveness: n1: after recovery, none of 3 {mode} writes succeeded: no"


def test_outage_is_a_violation_only_if_a_majority_is_healthy(run_log: RunLog) -> None:
    window = run_log.windows[0]
    run_log.operations.clear()
    for names, is_ok in ((("kill-one",), False), (("kill-all",), True), (("kill-one", "partition"), True)):
        nemeses = tuple(NEMESES[name] for name in names)
        run_log.windows = [Window(nemeses, window.begin_ns, window.begin_ns + 6 * SECOND_NS)]
        assert verdict.check_run(run_log).is_ok == is_ok


@pytest.mark.parametrize(("slowdown", "is_ok"), [(1.0, False), (1.4, False), (1.6, True), (20.0, True)])
def test_allowed_outage_grows_with_cpu_slowdown(run_log: RunLog, slowdown: float, is_ok: bool) -> None:
    """The allowed gap is the 3 s client timeout plus 2 s multiplied by the slowdown."""
    run_log.operations.clear()
    run_log.windows = [Window((NEMESES["kill-one"],), 0, 6 * SECOND_NS, slowdown=slowdown)]
    assert verdict.check_run(run_log).is_ok == is_ok


def test_slowdown_is_computed_from_run_queue_wait_and_cpu_time() -> None:
    assert Cpu(30, 100).slowdown(Cpu(10, 40)) == 4
    assert Cpu().slowdown(Cpu()) == 1


def test_node_exits_are_parsed_from_the_supervisor_log(tmp_path: Path) -> None:
    """If the log format and the parser disagreed, no node exit would ever be detected."""
    config = cluster.plan_cluster(tmp_path, 3)
    chaos_cluster = cluster.ChaosCluster(config, None)
    log = chaos_cluster.directory / statefile.LOGS / daemon.LOG_NAME
    log.parent.mkdir(parents=True)
    nodes = [Child(node.id, f"node {node.id}", node.address, chaos_cluster.directory) for node in config.nodes]
    log.write_text("".join(f"{node.exit_message(7, code)}\n" for node, code in zip(nodes, (1, -9, 0), strict=True)))
    assert [node_exit.node for node_exit in chaos_cluster.unexpected_exits()] == ["n1", "n2", "n3"]
    chaos_cluster.expect_exit("n2", "SIGKILL")
    assert len(chaos_cluster.unexpected_exits()) == 3, "expect_exit must not apply to earlier exits"
    with log.open("a") as again:
        again.write(f"{nodes[1].exit_message(8, -9)}\n{nodes[0].exit_message(8, -9)}\n")
    assert [node_exit.node for node_exit in chaos_cluster.unexpected_exits()] == ["n1", "n2", "n3", "n1"]
    chaos_cluster.expect_exit("n2", "SIGKILL")
    chaos_cluster.clear_expected_exits()
    with log.open("a") as again:
        again.write(f"{nodes[1].exit_message(9, -9)}\n")
    assert [node_exit.node for node_exit in chaos_cluster.unexpected_exits()] == ["n1", "n2", "n3", "n1", "n2"], (
        "a cleared expectation must not apply"
    )
