"""The Helm chart and the files that are generated from it. `.ci/run-slow drill` runs it on Kubernetes."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys

import pytest
import yaml

from kvnode import __version__
from kvnode import config as configuration
from kvnode.config.schema import table_fields, to_table
from kvnode.config.security import Rule
from kvnode.tools.admin.output import as_json
from kvnode.tools.cli.app import cli
from scripts.deploy.chart.files import check_change
from scripts.generators import chart_schema, manifests
from scripts.generators.manifests import CHART, DEPLOY, MANIFESTS

needs_helm = pytest.mark.skipif(not shutil.which("helm"), reason="needs Helm on the PATH")
REMEDY = "run scripts/deploy/generate.py"
VOLUME = {"persistentVolumeClaim": {"claimName": "backups"}}
ALERTS_OF_WEEKLY_BACKUPS = {
    "prometheus": {"rules": True},
    "backup": {"enabled": True, "volume": VOLUME, "schedule": "@weekly", "alertAfterHours": 170},
    "continuousBackup": {"enabled": True, "volume": VOLUME},
}


def objects(template, values):
    return {each["kind"]: each for each in yaml.safe_load_all(manifests.render(template, values, "kv", "shop")) if each}


def cluster_file(values):
    return configuration.parse(objects("config.yaml", values)["ConfigMap"]["data"]["cluster.toml"], DEPLOY)


@pytest.mark.parametrize("file", MANIFESTS)
def test_each_manifest_has_the_checksum_of_the_chart(file):
    assert manifests.is_current(file), REMEDY


@pytest.mark.parametrize("edited", ["kubernetes.yaml", "chart/values.yaml", "chart/templates/_pods.tpl"])
def test_an_edit_of_a_manifest_or_the_chart_breaks_the_checksum(tmp_path, monkeypatch, edited):
    copy = shutil.copytree(DEPLOY, tmp_path / "deploy")
    monkeypatch.setattr(manifests, "DEPLOY", copy)
    monkeypatch.setattr(manifests, "CHART", copy / "chart")
    assert manifests.is_current("kubernetes.yaml")
    (copy / edited).write_text((copy / edited).read_text() + "a: 1\n")
    assert not manifests.is_current("kubernetes.yaml")


def test_the_chart_has_the_current_alerts_version_and_permissions():
    assert (CHART / "alerts.yaml").read_text() == (DEPLOY / "alerts.yaml").read_text(), REMEDY
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == __version__
    user = json.loads((CHART / "values.schema.json").read_text())["properties"]["users"]["additionalProperties"]
    rule = user["properties"]["may"]["items"]["properties"]
    assert rule.keys() == table_fields(Rule).keys()
    assert set(rule["do"]["enum"]) == set(table_fields(Rule)["do"][1].choices)


def test_the_schema_has_the_current_settings():
    assert manifests.SCHEMA.read_text() == chart_schema.updated(manifests.SCHEMA.read_text()), REMEDY


def test_a_stopping_gateway_keeps_serving_and_then_has_time_to_drain():
    *_, deployment = yaml.safe_load_all((DEPLOY / "kubernetes-gateway.yaml").read_text())
    pod = deployment["spec"]["template"]["spec"]
    program, pause_s = pod["containers"][0]["lifecycle"]["preStop"]["exec"]["command"]
    assert program == "sleep"
    assert 0 < int(pause_s) <= pod["terminationGracePeriodSeconds"] - 30


def test_the_temporary_directory_of_the_image_is_a_writable_volume_of_each_node():
    """The root file system is read-only, and `restore -` and `salvage` need temporary files."""
    (directory,) = re.findall(r"^ENV TMPDIR=(\S+)$", (DEPLOY / "Dockerfile").read_text(), re.MULTILINE)
    *_, nodes = yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text())
    (container,) = nodes["spec"]["template"]["spec"]["containers"]
    assert directory in [mount["mountPath"] for mount in container["volumeMounts"] if not mount.get("readOnly")]
    for service in yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"].values():
        assert any(volume.endswith(f":{directory}") for volume in service["volumes"])


def test_compose_mounts_directories_that_contain_their_inner_mount_points():
    for service in yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"].values():
        sources = {target: source for source, target, *_ in (each.split(":") for each in service["volumes"])}
        for inner in (target for target in sources if target.startswith("/etc/kvnode/")):
            assert (DEPLOY / sources["/etc/kvnode"] / inner.removeprefix("/etc/kvnode/")).is_dir()


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux can run the commands of the image")
def test_compose_makes_only_the_certificate_of_the_ca_public(tmp_path, kvnode_program):
    kvnode_program("umask 077; mkdir certs shared; touch certs/ca.pem certs/ca.key certs/admin.key")
    line = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]["certs"]["entrypoint"]
    subprocess.run([word.replace("/var/lib/kvnode", "shared") for word in line], cwd=tmp_path, check=True)
    modes = {path.name: path.stat().st_mode & 0o777 for path in (tmp_path / "shared").iterdir()}
    assert modes == {"ca.pem": 0o644, "admin.key": 0o600}


def test_a_pod_tells_its_node_where_it_runs():
    *_, nodes = yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text())
    (container,) = nodes["spec"]["template"]["spec"]["containers"]
    paths = {
        each["name"]: each["valueFrom"]["fieldRef"]["fieldPath"] for each in container["env"] if "value" not in each
    }
    assert paths["KVNODE_MACHINE"] == "spec.nodeName"
    assert paths["KVNODE_MACHINE_ZONE"] == "metadata.labels['topology.kubernetes.io/zone']"


def test_the_scheduled_backup_requires_a_snapshot_and_may_only_back_up():
    job = yaml.safe_load((DEPLOY / "kubernetes-backup.yaml").read_text())
    (container,) = job["spec"]["jobTemplate"]["spec"]["template"]["spec"]["containers"]
    assert "--require-snapshot" in container["command"][-1]
    assert {"name": "KVNODE_CERT", "value": "/etc/kvnode/certs/backup.pem"} in container["env"]
    assert configuration.load(DEPLOY / "cluster.toml").users["backup"].may == (Rule("backup"),)


@pytest.fixture
def kvnode_program(tmp_path, monkeypatch):
    """A function that puts a shell script on the PATH in place of `kvnode`."""
    program = tmp_path / "bin/kvnode"
    program.parent.mkdir()
    program.touch(0o700)
    monkeypatch.setenv("PATH", str(program.parent), prepend=os.pathsep)
    return lambda script: program.write_text(f"#!/bin/sh\n{script}\n")


class TestCheckOfAChange:
    @pytest.fixture
    def check(self, tmp_path, kvnode_program):
        def checked(before, after, members=0, added=""):
            """Take the numbers of nodes in both files and in the ring. Without members, the cluster is down."""
            ring = json.dumps({"nodes": [{"name": f"n{number}"} for number in range(members)]})
            kvnode_program(f"[ $1 = ring ] && echo '{ring}' || echo planned" if members else "exit 5")
            for name, count, more in (("old", before, ""), ("new", after, added)):
                nodes = (f'[[nodes]]\nid = "n{n}"\nhost = "127.0.0.1"\nport = {n + 1}\n' for n in range(count))
                if count:
                    (tmp_path / name).write_text('[cluster]\nname = "c"\n' + "".join(nodes) + more)
            return check_change.check(tmp_path / "new", tmp_path / "old")

        return checked

    def test_only_nodes_that_have_left_can_be_stopped(self, check):
        for members, named in ((5, "n3, n4"), (4, "n3")):
            with pytest.raises(SystemExit, match=rf"members of the cluster \({named}\)"):
                check(5, 3, members)
        assert check(5, 3, 3) == "planned"

    @pytest.mark.parametrize("before", [0, 3, 4])
    def test_a_first_larger_or_equal_file_needs_no_cluster_but_must_be_valid(self, check, before):
        assert check(before, 4)
        with pytest.raises(SystemExit, match="1 hr"):
            check(before, 4, added='[stores.s]\nttl = "1 hr"')

    @pytest.mark.parametrize("before", [3, 4])
    def test_any_other_change_fails_while_the_cluster_is_down(self, check, before):
        with pytest.raises(SystemExit, match="--no-hooks"):
            check(before, 3, added="[stores.s]")


class TestSharedBackupVolume:
    @pytest.fixture
    def back_up(self, tmp_path, kvnode_program):
        def directory(release, *times_ms):
            """Return where a release writes, whose nodes report these times of their last backup."""
            status = as_json({"nodes": [{"last_backup_ms": each} for each in times_ms]})
            kvnode_program(f"[ $1 = status ] && echo '{status}' && exit 1; touch $4 && dirname $4")
            line = ["sh", CHART / "files/back-up.sh", ".", release]
            return subprocess.check_output(line, cwd=tmp_path, text=True).strip()

        return directory

    def test_the_first_release_keeps_the_top_even_after_it_is_reinstalled(self, back_up):
        assert back_up("kv.shop", 0) == "."
        assert back_up("kv.staging", 5) == "./kv.staging"
        assert back_up("kv.shop", 0) == "."

    @pytest.mark.parametrize("drill_ms", [0, 1_000_000, 4_900_000, 5_100_000])
    def test_backups_without_an_owner_go_to_the_cluster_that_wrote_the_newest(self, back_up, tmp_path, drill_ms):
        for day, written_s in (("Mon", 1000), ("Tue", 5000)):
            (tmp_path / f"{day}.jsonl.gz").touch()
            os.utime(tmp_path / f"{day}.jsonl.gz", (written_s, written_s))
        assert back_up("drill.shop", 0, drill_ms) == back_up("drill.shop", 5_000_000) == "./drill.shop"
        with pytest.raises(subprocess.CalledProcessError):
            back_up("kv.shop")
        assert back_up("kv.shop", 0, 5_002_000) == "."


@needs_helm
class TestWithHelm:
    @pytest.mark.parametrize(
        ("directory", "file", "read"),
        [
            ("kv.shop", "Mon.gz", "volume/kv.shop/Mon.gz"),
            ("kv.shop", "./Mon.gz", "volume/./Mon.gz"),
            ("other.shop", "a, $b.gz", "volume/a, $b.gz"),
        ],
    )
    def test_a_release_with_its_own_directory_never_falls_back_to_the_top(
        self, tmp_path, kvnode_program, directory, file, read
    ):
        (tmp_path / "volume" / directory).mkdir(parents=True)
        (tmp_path / "volume" / file).touch()
        kvnode_program('printf "%s\\n" "$@"')
        nodes = objects("nodes.yaml", {"restore": {"file": file, "volume": VOLUME}})["StatefulSet"]
        (container,) = nodes["spec"]["template"]["spec"]["containers"]
        line = [word.replace("/restore", "volume") for word in container["command"] + container["args"]]
        given = subprocess.check_output(line, cwd=tmp_path, text=True).splitlines()
        assert given == [*container["args"], "--restore", read]

    def test_upgrades_and_rollbacks_are_checked_without_a_lookup(self):
        events = [each["metadata"]["annotations"]["helm.sh/hook"] for each in objects("plan.yaml", {}).values()]
        assert events == ["pre-upgrade,pre-rollback"] * 2

    def test_the_job_that_checks_an_upgrade_gets_the_key_of_no_node(self):
        volumes = objects("plan.yaml", {})["Job"]["spec"]["template"]["spec"]["volumes"]
        (secret,) = (each["secret"] for each in volumes if "secret" in each)
        assert (secret["secretName"], secret["optional"]) == ("kv-certs", True)
        assert secret.get("items") == [{"key": file, "path": file} for file in ("ca.pem", "admin.pem", "admin.key")]

    def test_fullname_override_replaces_the_name_of_the_release_everywhere(self):
        values = manifests.VALUES | {"prometheus": {"monitor": True, "rules": True}}
        renamed = manifests.render("*", values | {"enabled": True, "fullnameOverride": "shop-kv"}, "shop")
        assert renamed == manifests.render("*", values, "shop-kv")

    @pytest.mark.parametrize(("given", "user"), [(1_000_680_000, 1_000_680_000), ("auto", None), (None, 10001)])
    def test_labels_annotations_and_the_user_reach_every_pod(self, given, user):
        values = {"podLabels": {"a/b": "true"}, "podAnnotations": {"c": "x: y\n"}, "userId": given}
        specs = [each.get("spec", {}) for each in yaml.safe_load_all(manifests.render("*", manifests.VALUES | values))]
        specs = [spec["jobTemplate"]["spec"] if "jobTemplate" in spec else spec for spec in specs]
        pods = [spec["template"] for spec in specs if "template" in spec]
        assert len(pods) == 4
        for pod in pods:
            assert (pod["metadata"]["labels"]["a/b"], pod["metadata"]["annotations"]) == ("true", {"c": "x: y\n"})
            assert {pod["spec"]["securityContext"].get(key) for key in ("runAsUser", "runAsGroup", "fsGroup")} == {user}

    @pytest.mark.parametrize("file", MANIFESTS)
    def test_each_manifest_is_the_output_of_the_chart(self, file):
        assert (DEPLOY / file).read_text() == manifests.manifest(file)

    def test_values_reach_the_cluster_file_unchanged(self):
        odd = 'a.b "c" <é😀>\\\n[x]'
        config = cluster_file(
            {
                "nodes": 4,
                "zones": ["1", "b", "c", "1"],
                "cluster": {"partitions": 64},
                "limits": {"timeout_s": 0.5},
                "stores": {odd: {"bytes_max": 20_000_000_000, "ttl": "2h"}, "statestore": None},
                "users": {
                    "a.b": {"may": [{"do": "read", "store": odd, "prefix": "x, y\n"}], "token_sha256": ["1" * 64]}
                },
                "gateway": {"settings": {"app_id": "shop", "allowed_hosts": ["kv.example"]}},
            }
        )
        assert [(node.id, node.host, node.zone) for node in config.nodes] == [
            (f"kv-{number}", f"kv-{number}.kv.shop.svc", zone) for number, zone in enumerate("1bc1")
        ]
        assert (config.partitions, config.limits.timeout_s, config.gateway.app_id) == (64, 0.5, "shop")
        assert config.stores.keys() == {"default", odd}
        assert (config.stores[odd].bytes_max, config.stores[odd].ttl_s) == (20_000_000_000, 7200)
        assert config.users["a.b"].may == (Rule("read", odd, "x, y\n"),)
        assert config.users["a.b"].token_sha256 == ("1" * 64,)
        assert {"kv-gateway", "kv-gateway.shop.svc", "kv.example"} <= set(config.gateway_hosts)

    def test_every_store_setting_and_limit_is_accepted(self):
        store, limits = configuration.StoreConfig("graphs", hash_tags=True), configuration.Limits(backoff_min_s=0.0001)
        config = cluster_file({"stores": {"graphs": to_table(store)}, "limits": to_table(limits)})
        assert (config.stores["graphs"], config.limits) == (store, limits)

    def test_without_zones_neither_the_nodes_nor_the_pods_have_any(self):
        assert {node.zone for node in cluster_file({"zones": []}).nodes} == {""}
        pod = objects("nodes.yaml", {"zones": []})["StatefulSet"]["spec"]["template"]["spec"]
        assert [each["topologyKey"] for each in pod["topologySpreadConstraints"]] == ["kubernetes.io/hostname"]

    def test_the_settings_of_pods_and_volumes_reach_the_stateful_set(self):
        shared = {"nodeSelector": {"disk": "ssd"}, "tolerations": [{"key": "db"}], "imagePullSecrets": [{"name": "r"}]}
        values = {"storage": {"size": "1Ti", "className": "fast"}, "restore": {"file": "a, b.gz", "volume": VOLUME}}
        spec = objects("nodes.yaml", shared | values)["StatefulSet"]["spec"]
        pod, claim = spec["template"]["spec"], spec["volumeClaimTemplates"][0]["spec"]
        assert {key: pod[key] for key in shared} == shared
        assert (claim["storageClassName"], claim["resources"]["requests"]["storage"]) == ("fast", "1Ti")
        assert pod["volumes"][-1] == {"name": "restore", **VOLUME}

    @pytest.mark.parametrize(
        ("values", "message"),
        [
            ({"replicas": 5}, "replicas"),
            ({"stores": {"s": {"hash_tags": "true"}}}, "hash_tags"),
            ({"stores": {"s": {"replica": 3}}}, "replica"),
            ({"limits": {"connections_max": 1}}, "connections_max"),
            ({"nodes": 5}, "zones has 3 entries, but nodes is 5"),
            ({"zones": ["a", "b", "a "]}, "zones"),
            ({"users": {"admin": None}}, "admin"),
            ({"users": {"shop": {"may": [{"do": "all"}]}}}, "shop"),
            ({"cluster": {"name": "other"}}, "cluster.name is set by the chart"),
            ({"gateway": {"settings": {"http_port": 80}}}, "gateway.settings.http_port is set by the chart"),
            ({"fullnameOverride": "Shop_KV"}, "fullnameOverride"),
            ({"userId": 0}, "userId"),
            ({"enabled": False}, "condition: kvnode.enabled"),
            ({"podLabels": {"app.kubernetes.io/name": "shop"}}, "remove it from podLabels"),
            ({"backup": {"enabled": True}}, "set backup.volume"),
            ({"continuousBackup": {"enabled": True}}, "set continuousBackup.volume"),
            ({"restore": {"volume": VOLUME}}, "set both, or neither"),
        ],
    )
    def test_wrong_values_are_refused(self, values, message):
        with pytest.raises(ValueError, match=message):
            manifests.render("config.yaml", values)

    def test_every_series_of_every_alert_is_restricted_to_the_release(self):
        made = objects("prometheus.yaml", {"prometheus": {"monitor": True, "rules": True, "labels": {"a": "b"}}})
        assert [each["metadata"]["labels"] for each in made.values()] == [{"a": "b"}] * 2
        rules = made["PrometheusRule"]["spec"]["groups"][0]["rules"]
        originals = yaml.safe_load((DEPLOY / "alerts.yaml").read_text())["groups"][0]["rules"]
        for rule, original in zip(rules, originals, strict=True):
            series = re.findall(r"\b(?:kvnode_\w+|up)\b", original["expr"])
            assert re.findall(r'(\w+)\{job="kv", namespace="shop"[,}]', rule["expr"]) == series
            assert 'job="kvnode"' not in rule["expr"]

    def test_the_alerts_about_backups_follow_the_schedule(self):
        made = objects("prometheus.yaml", ALERTS_OF_WEEKLY_BACKUPS)["PrometheusRule"]
        rules = {rule["alert"]: rule for rule in made["spec"]["groups"][0]["rules"]}
        stale, missing = rules["KvnodeBackupStale"], rules["KvnodeBackupMissing"]
        assert stale["expr"].endswith("> 170 * 3600")
        assert missing["expr"] == 'max by (job) (kvnode_last_backup_timestamp_seconds{job="kv", namespace="shop"}) == 0'
        assert missing["for"] == "170h"
        assert missing["annotations"]["summary"] != stale["annotations"]["summary"]
        assert rules["KvnodeContinuousBackupMissing"]["expr"] == missing["expr"].replace("last_backup", "last_point")

    @pytest.mark.parametrize(("file", "path"), [("", "/continuous/kv.shop.db"), ("new.db", "/continuous/new.db")])
    def test_one_follower_runs_as_the_backup_user(self, file, path):
        values = {"continuousBackup": {"enabled": True, "volume": VOLUME, "keep": "2d", "file": file}}
        spec = objects("follower.yaml", values)["Deployment"]["spec"]
        pod = spec["template"]["spec"]
        (container,) = pod["containers"]
        _, command, *words = *container["command"], *container["args"]
        given = cli.commands[command].make_context(command, words).params
        assert (str(given["file"]), container["args"][1:]) == (path, ["--every=10s", "--keep=2d"])
        assert (spec["replicas"], spec["strategy"]["type"]) == (1, "Recreate")
        volumes = {each.pop("name"): each for each in pod["volumes"]}
        assert (volumes["certs"]["secret"]["secretName"], volumes["continuous"]) == ("kv-backup", VOLUME)
        (temporary,) = (each["value"] for each in container["env"] if each["name"] == "TMPDIR")
        assert {"name": "scratch", "mountPath": temporary} in container["volumeMounts"]
        assert volumes.keys() == {each["name"] for each in container["volumeMounts"]}

    @pytest.mark.extras
    def test_prometheus_accepts_the_restricted_alerts(self, tmp_path):
        if not shutil.which("promtool"):  # not a marker, whose reason would hide that Helm is missing too
            pytest.skip("needs promtool")
        spec = objects("prometheus.yaml", ALERTS_OF_WEEKLY_BACKUPS)["PrometheusRule"]["spec"]
        (tmp_path / "rules.yaml").write_text(yaml.safe_dump(spec))
        subprocess.run(["promtool", "check", "rules", tmp_path / "rules.yaml"], check=True)
