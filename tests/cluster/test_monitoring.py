"""Metrics, health probes, alert rules and hot keys, tested on real processes (S14)."""

from __future__ import annotations

import json
import re
import shutil
import ssl
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import httpx
import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample
from support.real_clusters import ROOT, RealCluster, run_cluster

import kvclient
import kvclient.sync
from kvnode.config.security import Rule, UserConfig
from kvnode.local import statefile
from kvnode.server.monitoring.routes import FRESH_S
from kvnode.server.security.authentication import hash_token

pytestmark = pytest.mark.slow

ALERTS = ROOT / "scripts/deploy/alerts.yaml"
RULES = yaml.safe_load(ALERTS.read_text())["groups"][0]["rules"]
GUIDE = ROOT / "docs/how-to/monitor.md"
REFERENCE = ROOT / "docs/reference/metrics.md"


def urls(cluster: RealCluster) -> list[str]:
    return list(statefile.send_request(cluster.directory, 60, do="status")["metrics"].values())


def get(url: str, verify: Any = False, **headers: str) -> httpx.Response:
    return httpx.get(url, headers=headers, verify=verify, trust_env=False, timeout=30)


def scraped(*where: str) -> list[Sample]:
    time.sleep(FRESH_S)
    return [
        each for url in where for family in text_string_to_metric_families(get(url).text) for each in family.samples
    ]


def total(samples: list[Sample], name: str, **labels: str) -> float:
    return sum(
        each.value for each in samples if each.name == f"kvnode_{name}" and labels.items() <= each.labels.items()
    )


def until(holds: Callable[[], Any]) -> Any:
    deadline_s = time.monotonic() + 60
    while not (result := holds()):
        assert time.monotonic() < deadline_s
        time.sleep(0.05)
    return result


def send_requests(cluster: RealCluster) -> None:
    """Send 20 strong puts, one that conflicts, and one counter increment."""
    with kvclient.sync.connect(cluster.addresses) as kv:
        store = kv.store("default")
        etags = [store.put("ada", number, consistency="strong").etag for number in range(20)]
        with pytest.raises(kvclient.EtagMismatch):
            store.put("ada", 0, etag=etags[0], consistency="strong")
        kv.store("counters").add("views", 1)


def scraped_if_healthy(cluster: RealCluster) -> list[Sample]:
    """Return the metrics of all nodes, or nothing while they show a symptom that a short stall can cause."""
    found = scraped(*urls(cluster))
    is_healthy = (
        not any(total(found, name) for name in ("degraded", "peer_degraded", "hints", "partitions_without_quorum"))
        and all(each.value == 1 for each in found if each.name == "kvnode_peer_up")
        and all(abs(each.value) < 0.25 for each in found if each.name == "kvnode_clock_offset_seconds")
    )
    return found if is_healthy else []


@pytest.fixture(scope="module")
def samples(shared_cluster: RealCluster) -> list[Sample]:
    """The metrics of all nodes of a healthy cluster, after `send_requests`."""
    send_requests(shared_cluster)
    until(lambda: all("\nkvnode_keys " in get(url).text for url in urls(shared_cluster)))
    return until(lambda: scraped_if_healthy(shared_cluster))


def test_metrics_count_each_request_once(tmp_path: Path) -> None:
    """The cluster has one node, because a request that is hedged on another node counts on both (R104)."""
    with run_cluster(tmp_path / "cluster", nodes=1) as cluster:
        send_requests(cluster)
        found = scraped(*urls(cluster))
    assert total(found, "requests_total", kind="strong put", store_class="value", outcome="ok") == 20
    assert total(found, "requests_total", outcome="conflict") == 1
    assert total(found, "requests_total", store_class="counter", outcome="ok") == 1
    assert total(found, "store_requests_total", store="default") == 21


def test_metrics_count_rounds_and_agree_with_status(shared_cluster: RealCluster, samples: list[Sample]) -> None:
    # Only the coordinator counts each of the 20 puts, but a put that the client sends again may count twice.
    assert 20 <= total(samples, "requests_total", kind="strong put", outcome="ok") < 40
    assert total(samples, "request_duration_seconds_count", kind="strong put") >= 20
    assert 0 < total(samples, "prepares_avoided_total") < total(samples, "rounds_total")
    nodes = json.loads(shared_cluster.kvnode("status", "--json").stdout)["nodes"]
    assert sum(sum(node["ops"].values()) for node in nodes) == total(samples, "requests_total")


def test_usage_lists_the_stores_and_the_largest_keys_of_one(shared_cluster: RealCluster, samples: list[Sample]) -> None:
    with kvclient.sync.connect(shared_cluster.addresses) as kv:
        for key, size in (("page:a", 3000), ("page:b", 1000), ("user:a", 10)):
            kv.store("sized").put(key, b"x" * size, w=3)
    lines = shared_cluster.kvnode("usage", "--timeout", "30").stdout.splitlines()
    assert ["sized", "3", "4.0", "KiB", "0", *"-----"] in [line.split() for line in lines]
    report = json.loads(shared_cluster.kvnode("usage", "--store", "sized", "--limit", "2", "--json").stdout)
    assert report["largest_keys"] == [{"key": "page:a", "bytes": 3012}, {"key": "page:b", "bytes": 1012}]
    assert report["largest_prefixes"] == [{"prefix": "page:", "keys": 2, "bytes": 4024}]


def test_alerts_use_only_exported_metrics_and_labels(samples: list[Sample]) -> None:
    labels = {each.name: set(each.labels) for each in samples}
    assert len(RULES) == 12
    for rule in RULES:
        used = re.findall(r"(kvnode_\w+)(?:\{(.*?)\})?", rule["expr"])
        assert used
        for name, matchers in used:
            assert set(re.findall(r"(\w+)[!=]", matchers)) <= labels[name]


def test_docs_list_exactly_the_exported_metrics_and_alerts(samples: list[Sample]) -> None:
    def families(text: str) -> set[str]:
        return set(re.findall(r"\b((?:kvnode|process)_\w+?)(?:_bucket|_count|_sum)?\b", text))

    exported, runbooks = families(" ".join(each.name for each in samples)), GUIDE.read_text()
    assert families(REFERENCE.read_text()) == exported
    assert families(runbooks) <= exported
    assert re.findall(r"^### (Kvnode\w+)", runbooks, re.MULTILINE) == [rule["alert"] for rule in RULES]
    for rule in RULES:
        assert rule["annotations"]["runbook"] == f"{GUIDE.relative_to(ROOT)}#{rule['alert'].lower()}"


TROUBLES = [
    ("", "^$", ""),
    ("KvnodeDown", "kvnode_peer_up", "0x70"),
    ("KvnodeNoQuorum", "kvnode_partitions_without_quorum", "9x70"),
    ("KvnodeNoQuorum", "up{", "1x10 stale"),
    ("KvnodeDegraded", "kvnode_degraded.*slow-disk", "1x70"),
    ("KvnodeDegraded", "kvnode_peer_degraded", "1x70"),
    ("KvnodeRequestsFailing", "kvnode_requests_total.*unknown", "0+60x70"),
    ("KvnodeSlow", r'kvnode_request_duration_seconds_bucket.*le="(10.0|\+Inf)"', "99+60x70"),
    ("KvnodeDiskFilling", "kvnode_disk_free_bytes", "9000000000-50000000x70"),
    ("KvnodeStoreNearBudget", "kvnode_store_budget_used_ratio.*counters", "0.95x70"),
    ("KvnodeHealingStuck", "kvnode_hints{", "5x70"),
    ("KvnodeHealingStuck", "kvnode_purge_late_seconds", "700x70"),
    ("KvnodeBackupStale", "kvnode_last_backup", "-100000x70"),
    ("KvnodeContinuousBackupStale", "kvnode_last_point", "3000x70"),
    ("", "kvnode_last_point", "1+60x70"),
    ("KvnodeClockSkew", "kvnode_clock_offset_seconds", "-1x70"),
    ("KvnodeCertificateExpiring", "kvnode_certificate_expiry", "86400x70"),
]
"""For each case: the expected alert, a pattern for the series to override, and their values over 70 minutes."""


@pytest.mark.extras
@pytest.mark.skipif(not shutil.which("promtool"), reason="promtool, which comes with Prometheus, is not installed")
def test_prometheus_fires_exactly_the_expected_alert_for_each_problem(
    shared_cluster: RealCluster, samples: list[Sample], tmp_path: Path
) -> None:
    text = max((get(url).text for url in urls(shared_cluster)), key=len)
    subprocess.run(["promtool", "check", "metrics"], input=text, text=True, check=True)
    well = {
        f"{name}{{{','.join(f'{label}={json.dumps(each)}' for label, each in labels.items())}}}": f"{value:f}x70"
        for name, labels, value, *_ in samples
    } | {'kvnode_requests_total{outcome="unknown"}': "0x70", 'up{job="kvnode"}': "1x70"}
    firing = {"expr": 'group by (alertname) (ALERTS{alertstate="firing"})', "eval_time": "70m"}
    tests = []
    for alert, changed, values in TROUBLES:
        series = [{"series": name, "values": values if re.match(changed, name) else well[name]} for name in well]
        expected = [{"labels": f'{{alertname="{alert}"}}', "value": 1}] if alert else []
        tests.append(
            {"interval": "1m", "input_series": series, "promql_expr_test": [firing | {"exp_samples": expected}]}
        )
    (tmp_path / "tests.yaml").write_text(json.dumps({"rule_files": [str(ALERTS)], "tests": tests}))
    subprocess.run(["promtool", "test", "rules", tmp_path / "tests.yaml"], check=True)


@pytest.mark.parametrize(
    ("host", "status"),
    [("evil.example:80", 403), ("127.0.0.1.evil.example", 403), ("localhost:1", 200), ("[::1]", 200)],
)
def test_metrics_reject_dns_rebinding(shared_cluster: RealCluster, host: str, status: int) -> None:
    assert get(urls(shared_cluster)[0], host=host).status_code == status


def test_node_without_quorum_is_live_but_not_ready(cluster: RealCluster) -> None:
    before = urls(cluster)
    ready, live = (before[0].replace("metrics", path) for path in ("readyz", "livez"))
    cluster.control("kill", "n3")
    until(lambda: total(scraped(before[0]), "peer_up") == 1 and get(ready).status_code == 200)
    with kvclient.sync.connect(cluster.addresses) as kv:
        store = kv.store("default")
        with cluster.start("hot", "--json") as command:
            while command.poll() is None:
                store.get("ada", consistency="strong")
            result = json.loads(command.communicate()[0])
        assert ([key["key"] for key in result["hot"]], result["not_counted"]) == (["ada"], ["n3"])
        cluster.control("kill", "n2")
        until(lambda: get(ready).status_code == 503)
        assert (get(ready).text, get(live).status_code) == ("256 of this node's partitions have no quorum\n", 200)
        with pytest.raises(kvclient.KvError):
            store.put("ada", 1, consistency="strong", timeout=1)
    found = scraped(before[0])
    assert total(found, "refusals_total", reason="quorum-unreachable") > 0
    assert total(found, "requests_total", outcome="not applied") > 0
    cluster.control("restart", "n2")
    until(lambda: get(ready).status_code == 200)
    assert get(before[1]).status_code == 200


def test_metrics_require_a_user_and_hot_keys_require_read_access(tmp_path: Path) -> None:
    users = {
        "admin": UserConfig(may=(Rule("admin"),)),
        "shop": UserConfig((hash_token("secret"),), (Rule("read", "orders", "eu-"),)),
    }
    with run_cluster(tmp_path / "cluster", nodes=1, users=users) as cluster:
        (url,), ca, (cert, key) = urls(cluster), str(cluster.config.ca), map(str, cluster.config.pair("admin"))
        plain, context = url.replace("https", "http"), ssl.create_default_context(cafile=ca)
        assert get(plain.replace("metrics", "readyz")).status_code == 200
        assert get(plain, authorization="Bearer secret").status_code == 401
        for value, status in (("", 401), ("Bearer wrong", 401), ("Basic secret", 401), ("Bearer secret", 200)):
            assert get(url, context, authorization=value).status_code == status
        context.load_cert_chain(cert, key)
        assert get(url, context).status_code == 200
        with (
            kvclient.sync.connect(cluster.addresses, ca=ca, cert=cert, key=key) as admin,
            kvclient.sync.connect(cluster.addresses, ca=ca, token="secret") as shop,
        ):
            for name in ("us-1", "us-1", "eu-1") * 3:
                admin.store("orders").get(name)
            seen = [[hot["key"] for hot in kv.status()["n1"]["hot"]] for kv in (admin, shop)]
            shop.store("orders").get("eu-1")
        assert seen == [["us-1", "eu-1"], ["eu-1"]]
        time.sleep(FRESH_S)  # until then, the node repeats its previous response
        lines = get(url, context).text.splitlines()
        assert 'kvnode_user_calls_total{user="shop"} 2.0' in lines  # its status and its get
        assert sum('bytes_total{user="shop"}' in line and not line.endswith(" 0.0") for line in lines) == 2


def test_a_user_gets_the_metrics_of_only_the_stores_and_users_that_it_may_see(tmp_path: Path) -> None:
    rules = {
        "admin": (Rule("admin"),),
        "monitor": (Rule("read", "orders"),),
        "backup": (Rule("backup"),),
        "idle": (),
        "shop": (Rule("write", "statestore"), Rule("read", "default", "shop/")),
    }
    users = {name: UserConfig((hash_token(name),), may) for name, may in rules.items()}
    with run_cluster(tmp_path / "cluster", nodes=1, store={"bytes_max": 2**20}, users=users) as cluster:
        (url,), ca = urls(cluster), str(cluster.config.ca)
        context = ssl.create_default_context(cafile=ca)

        def samples(user: str) -> list[Sample]:
            text = get(url, context, authorization=f"Bearer {user}").text
            return [each for family in text_string_to_metric_families(text) for each in family.samples]

        for user, store in (("admin", "default"), ("shop", "statestore")):
            with kvclient.sync.connect(cluster.addresses, ca=ca, token=user) as kv:
                kv.store(store).put("ada", bytes(2**19))
        until(lambda: total(samples("admin"), "store_budget_used_ratio", store="default") > 0)
        time.sleep(FRESH_S)
        found = {user: samples(user) for user in users}  # the admin is first, so the node has cached its response

    def named(label: str) -> dict[str, set[str]]:
        return {user: {each.labels[label] for each in found[user] if label in each.labels} for user in users}

    both = {"admin", "shop"}
    assert named("user") == {"admin": both, "monitor": both, "backup": set(), "idle": set(), "shop": {"shop"}}
    assert named("store") == {user: set(cluster.config.stores) for user in users} | {"shop": {"statestore", ""}}
    # The alert about a nearly full store still fires for a Prometheus that has the token of an application.
    assert total(found["shop"], "store_budget_used_ratio", store="", when_full="refuse") == pytest.approx(0.5, abs=0.01)


def test_at_debug_level_a_node_logs_its_marks_without_keys_or_values(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("KVNODE_LOG_LEVEL", "debug")
    log = tmp_path / "cluster/logs/n1.log"
    with run_cluster(tmp_path / "cluster", nodes=1) as cluster, kvclient.sync.connect(cluster.addresses) as kv:
        operation_id = kv.new_operation_id()
        for _ in range(2):
            kv.put("secret-key", "secret-value", operation_id=operation_id)
        until(lambda: "retry-finds-result=" in log.read_text())
        kv.put("secret-key", "secret-value", operation_id=operation_id)  # the node stops before its next period ends
    assert len(re.findall(r"DEBUG +n1 marks: .*retry-finds-result=", log.read_text())) >= 2
    assert "secret" not in log.read_text()
