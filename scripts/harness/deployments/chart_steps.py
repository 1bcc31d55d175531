"""The drill's steps for the chart, which follow docs/how-to/deploy-on-kubernetes.md.

Each takes a healthy release of three nodes and leaves one, so any selection of them can run.
"""

from __future__ import annotations

import json
import re
import time
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path

import kvclient
from kvnode.server.process.reloading import RELOADED
from scripts.harness.deployments.commands import (
    OLD_VERSION,
    attempt,
    confirm,
    confirm_refusal,
    expect,
    new_token,
    old_deploy,
    run,
)
from scripts.harness.deployments.release import (
    BACKUPS,
    CHART,
    NAME,
    SMALL,
    TIMEOUT,
    Release,
    get,
    inside,
    is_ready,
    kubectl,
)

_ZONE = "topology.kubernetes.io/zone"
_DNS_CACHE_S = 30
_UNDO = """
cat > /tmp/admin.pem
export KVNODE_CERT=/tmp/admin.pem KVNODE_KEY=/tmp/admin.pem
kvnode restore "$1" --at "$2" --store money --prefix undo/ --dry-run --jsonl > /tmp/undo.jsonl
kvnode restore "$1" --store money --only /tmp/undo.jsonl --delete
"""
_SCRAPE = """
import ssl, sys, tempfile, urllib.request
context = ssl.create_default_context(cafile="certs/ca.pem")
with tempfile.NamedTemporaryFile(buffering=0) as credentials:
    credentials.write(sys.stdin.buffer.read())
    context.load_cert_chain(credentials.name)
for host in sys.argv[1:]:
    print(urllib.request.urlopen(f"https://{host}:9401/metrics", timeout=30, context=context).read().decode())
"""


def install(release: Release) -> None:
    """Check the zones and the Secrets of a new release."""
    run(*release.script("apply-ring.sh"))
    _confirm_zones(release)
    secrets = kubectl("get", "secrets", "--output=json")
    confirm("no Secret has the CA's key", '"ca.pem"' in secrets and '"ca.key"' not in secrets)
    run(*release.create_secrets())
    confirm("a second run changes no Secret", kubectl("get", "secrets", "--output=json") == secrets)
    moved = release.certs.rename("moved")
    confirm_refusal("a run without the CA is refused", "has a CA that is not in", *release.create_secrets())
    moved.rename(release.certs)
    absent = Release(release.namespace, release.values["image"], "absent")
    confirm("the rendered check passes before an installation", "is valid" in _rendered_check(absent, "Complete"))


def stores(release: Release) -> None:
    """Add a store and a user, and have wrong settings refused."""
    containers = release.containers()
    token, digest = new_token()
    with release.under_load():
        release.values["stores"]["likes"] = {"type": "counter"}
        may = [{"do": "write", "store": "money"}]
        release.values["users"]["shop"] = {"token_sha256": [digest], "may": may}
        release.upgrade()
        release.await_file("cluster.toml", release.cluster_file(), *release.pods())
        expect("an upgrade adds a store", lambda: "likes" in release.kvnode("stores"))
        as_shop = ("env", "-u", "KVNODE_CERT", "-u", "KVNODE_KEY", f"KVNODE_TOKEN={token}")
        inside("application", *as_shop, "kvnode", "put", "ada", "1815", "--store=money")
        for setting, reason in (("w=4", "more than replicas"), ("type=set", "rejected")):
            _confirm_job_refuses(release, reason, *release.helm("upgrade"), f"--set=stores.money.{setting}")
        log = _rendered_check(release, "Failed", "--set=stores.money.type=set")
        confirm("so does the check of `helm template`", "rejected" in log, log)
        release.upgrade()
    confirm("no node was restarted", release.containers() == containers)


def rollback(release: Release) -> None:
    """Change a store, and undo that with `helm rollback`."""
    revision, before = release.revision(), release.kvnode("stores", "--toml")
    with release.under_load():
        release.values["stores"]["money"]["ttl"] = "30d"
        release.upgrade()
        release.await_file("cluster.toml", release.cluster_file(), *release.pods())
        expect("an upgrade changes a store", lambda: release.kvnode("stores", "--toml") != before)
        release.roll_back(revision)
        release.await_file("cluster.toml", release.cluster_file(), *release.pods())
        expect("a rollback changes it back", lambda: release.kvnode("stores", "--toml") == before)


def gateway(release: Release) -> None:
    """Change a setting of the gateways."""
    old = set(release.pods("-gateway"))
    with release.under_load():
        release.values["gateway"]["settings"] = {"allowed_hosts": ["shop.example"]}
        release.upgrade()
        release.settle()
    confirm("the upgrade replaces their pods", old.isdisjoint(release.pods("-gateway")))


def restart(release: Release) -> None:
    """Change the nodes' resources, and apply that with restart-pods.sh."""
    containers = release.containers()
    with release.under_load():
        release.values["resources"] = SMALL | {"limits": {"memory": "3Gi"}}
        release.upgrade()
        release.settle()
        confirm("the upgrade restarts no node", release.containers() == containers)
        run(*release.script("restart-pods.sh"))
    confirm("the script replaces every node", containers.isdisjoint(release.containers()))


def authority(release: Release) -> None:
    """Replace the CA."""
    old = (release.certs / "ca.pem").read_text()
    nodes, clients = list(release.pods()), ["application", *release.pods("-gateway")]
    with release.under_load():
        for options, of_nodes, of_clients in (
            (["--new-ca"], "ca.pem", "ca.pem"),
            ([], "admin.pem", "gateway.pem"),
            (["--end-old-ca"], "ca.pem", "ca.pem"),
        ):
            reloads = {node: _reloads(node) for node in nodes}
            run(*release.create_secrets(*options))
            release.await_file(f"certs/{of_nodes}", (release.certs / of_nodes).read_text(), *nodes)
            release.await_file(f"certs/{of_clients}", (release.certs / of_clients).read_text(), *clients)
            _reload_certificates(reloads)
        release.settle()
    confirm("the old CA is gone", old not in inside(nodes[0], "cat", "certs/ca.pem"))


def volume(release: Release) -> None:
    """Lose the volume of a node, and rebuild it."""
    lost = f"{NAME}-2"
    eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": f"{NAME}-1"}})
    evict = (
        "kubectl",
        "create",
        f"--raw=/api/v1/namespaces/{release.namespace}/pods/{NAME}-1/eviction",
        "--filename=-",
    )
    with release.under_load():
        kubectl("delete", "--wait=false", f"pvc/data-{lost}", f"pod/{lost}")
        expect("the node asks to be rebuilt", lambda: f"kvnode replace {lost}" in release.kvnode("ring"))
        time.sleep(10)  # two readiness probes
        confirm_refusal("no other node can be evicted meanwhile", "disruption budget", *evict, stdin=eviction)
        release.kvnode("replace", lost, "--yes")
        release.apply_ring()


def drain(release: Release, hook: Path) -> None:
    """Drain the machines of two nodes in turn, as fast as the disruption budget allows."""
    containers = release.containers()
    with release.under_load():
        for machine in list(release.machines().values())[1:]:
            run(hook, machine)
        release.settle()
    confirm("two nodes were evicted", len(containers - release.containers()) == 2)


def scale(release: Release) -> None:
    """Grow to five nodes, fail to stop members, and shrink again."""
    three = release.revision()
    with release.under_load():
        _grow(release)
        five = release.revision()
        _confirm_job_refuses(release, f"({NAME}-3, {NAME}-4)", "helm", "rollback", NAME, three)
        release.roll_back(five)  # Helm has left the release pending
        to_three, to_four = "--set=nodes=3,zones={a,b,c}", "--set=nodes=4,zones={a,b,c,a}"
        confirm_refusal("two nodes cannot go at once", "lower nodes by one", *release.helm("upgrade"), to_three)
        confirm("nor with `helm template`", "would stop members" in _rendered_check(release, "Failed", to_three))
        _confirm_job_refuses(release, "would stop members", *release.helm("upgrade"), to_four)
        _shrink(release)


def zone(release: Release, power_off: Path, power_on: Path) -> None:
    """Grow to five nodes, and cut the power of a zone that has two of them."""
    with release.under_load():
        _grow(release)
    zones = _real_zones(release)
    lost = max((each for each in zones.values() if each != zones[f"{NAME}-0"]), key=list(zones.values()).count)
    victims = {node for node, each in zones.items() if each == lost}
    containers = release.containers()
    with release.under_load():
        with ExitStack() as repairs:
            for machine in get("nodes", f"--selector={_ZONE}={lost}")["items"]:
                repairs.callback(run, power_on, machine["metadata"]["name"])
                run(power_off, machine["metadata"]["name"])
            expect(
                f"Kubernetes notices the loss of zone {lost}, with {' and '.join(sorted(victims))}",
                lambda: victims == {name for name, pod in release.pods().items() if not is_ready(pod)},
            )
        release.settle()
    confirm("only those nodes were restarted", len(containers - release.containers()) == len(victims))
    with release.under_load():
        _shrink(release)


def reinstall(release: Release) -> None:
    """Install the release again over its volumes, so that all nodes return at new addresses."""
    release.uninstall()
    _install_again(release)


def follower(release: Release) -> None:
    """Keep a continuous backup across a new pod of its follower, and undo bad writes from it."""
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "continuous"}, "spec": spec}
    kubectl("create", "--filename=-", stdin=json.dumps(claim))
    source = {"persistentVolumeClaim": {"claimName": "continuous"}}
    release.values["continuousBackup"] = {"enabled": True, "every": "1s", "volume": source, "resources": SMALL}
    release.upgrade()
    deployment = f"deployment/{NAME}-follower"
    release.kvnode("put", "undo/old", "good", "--store=money")
    good_s = _await_point(release)

    release.kvnode("put", "undo/old", "bad", "--store=money")
    release.kvnode("put", "undo/new", "bad", "--store=money")
    kubectl("rollout", "restart", deployment)
    kubectl("rollout", "status", deployment, TIMEOUT)
    _await_point(release)

    credentials = "".join((release.certs / file).read_text() for file in ("admin.pem", "admin.key"))
    at = datetime.fromtimestamp(good_s, UTC).isoformat()
    file = f"/continuous/{NAME}.{release.namespace}.db"
    kubectl("exec", "--stdin", deployment, "--", "sh", "-ec", _UNDO, "undo", file, at, stdin=credentials)
    found = release.kvnode("export", "undo/", "--store=money").splitlines()
    confirm("the bad writes are undone", list(map(json.loads, found)) == [{"key": "undo/old", "value": "good"}], found)
    del release.values["continuousBackup"]
    release.upgrade()


def backup(release: Release, shared_class: str) -> None:
    """Back up, rehearse a restore beside the release, and restore the release itself after losing all volumes."""
    spec = {
        "storageClassName": shared_class,
        "accessModes": ["ReadWriteMany"],
        "resources": {"requests": {"storage": "1Gi"}},
    }
    claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "backups"}, "spec": spec}
    kubectl("create", "--filename=-", stdin=json.dumps(claim))
    release.values["backup"] = {"enabled": True, "volume": BACKUPS, "resources": SMALL}
    release.upgrade()
    file = _back_up(release)
    confirm("the monitor's user sees the time of the backup", _scrape_max(release, "kvnode_last_backup") > 0)
    release.values["restore"] = {"file": file.name, "volume": BACKUPS}

    rehearsal = Release(release.namespace, release.values["image"], "rehearsal")
    rehearsal.values = release.values | {"gateway": {"enabled": False}}
    rehearsal.install()
    key = release.written["money"][-1]
    confirm("a second release has the data", key in rehearsal.kvnode("get", key, "--store=money"))
    confirm(
        "its backup replaces no other", _back_up(rehearsal).parent == file.parent / f"rehearsal.{release.namespace}"
    )
    rehearsal.uninstall()

    release.uninstall()
    kubectl("delete", "pvc", f"--selector=app.kubernetes.io/name={NAME}", TIMEOUT)
    _install_again(release)
    volume(release)  # the new pod still has the option to restore
    del release.values["restore"]
    release.upgrade()


def upgrade(namespace: str, image: str, old_image: str) -> None:
    """Install the previous release in an empty namespace, upgrade its chart and then its image, and roll both back."""
    release = Release(namespace, old_image)
    release.install(old_deploy() / "chart")
    release.start_application()
    _confirm_version(release, OLD_VERSION)
    containers, old = release.containers(), release.revision()
    with release.under_load():
        run("helm", "upgrade", NAME, CHART, "--reuse-values", "--set=stores.sessions.ttl=1h")
        release.await_file("cluster.toml", release.cluster_file(), *release.pods())
        expect("the new chart adds a store to the old nodes", lambda: "sessions" in release.kvnode("stores"))
        run(*release.script("apply-ring.sh"))
        run("helm", "upgrade", NAME, CHART, "--reuse-values", f"--set=image={image},podLabels.team=shop")
        confirm("no node was restarted", release.containers() == containers)
        run(*release.script("restart-pods.sh"))
        release.settle()
    _confirm_version(release, kvclient.__version__)
    with release.under_load():
        release.roll_back(old)
        run(*release.script("restart-pods.sh"))
        release.settle()
    _confirm_version(release, OLD_VERSION)


def _install_again(release: Release) -> None:
    release.install()
    time.sleep(_DNS_CACHE_S)  # until then, the Service's name may have only the old addresses, or none
    release.verify()


def _grow(release: Release) -> None:
    # The scheduler never puts three of five pods into one zone, so this guess always needs a correction.
    zones = release.values["zones"]
    release.values |= {"nodes": 5, "zones": [*zones, zones[0], zones[0]]}
    run(*release.create_secrets())
    release.upgrade()
    release.apply_ring()
    _confirm_zones(release)


def _shrink(release: Release) -> None:
    for last in (4, 3):
        containers = release.containers()
        release.kvnode("leave", f"{NAME}-{last}", "--yes")
        time.sleep(20)  # a pod becomes unready after three probes
        is_quiet = release.containers() == containers and all(map(is_ready, release.pods().values()))
        confirm("the pod of a node that has left stays ready, and so blocks no drain", is_quiet)
        release.values |= {"nodes": last, "zones": release.values["zones"][:last]}
        release.upgrade()
        kubectl("delete", f"pvc/data-{NAME}-{last}", TIMEOUT)
    release.await_file("cluster.toml", release.cluster_file(), *release.pods())
    release.settle()


def _real_zones(release: Release) -> dict[str, str]:
    labels = {each["metadata"]["name"]: each["metadata"]["labels"] for each in get("nodes")["items"]}
    return {node: labels[machine][_ZONE] for node, machine in release.machines().items()}


def _confirm_zones(release: Release) -> None:
    real = _real_zones(release)
    in_ring = {node["name"]: node["zone"] for node in json.loads(release.kvnode("ring", "--json"))["nodes"]}
    pairs = {(real[node], in_ring[node]) for node in real}
    is_one_to_one = len(pairs) == len(set(real.values())) == len(set(in_ring.values()))
    confirm("the ring's zones are three or more real ones", is_one_to_one and len(pairs) >= 3, (real, in_ring))
    survives = json.loads(release.kvnode("status", "--json"))["survives"]
    confirm("status says that a host or a zone may fail", survives["host"] and survives["zone"], survives)


def _confirm_version(release: Release, version: str) -> None:
    versions = [inside(pod, "kvnode", "--version") for pod in release.pods()]
    confirm(f"the nodes run {version}", all(version in each for each in versions), versions)


def _confirm_job_refuses(release: Release, reason: str, *command: str | Path) -> None:
    before = release.cluster_file()
    done = attempt(*command)
    log = kubectl("logs", f"job/{NAME}-plan")
    is_refused = done.returncode and reason in log and release.cluster_file() == before
    confirm(f"the Job refuses `helm {command[1]} {command[-1]}`, and nothing changes", is_refused, done.stderr + log)


def _rendered_check(release: Release, condition: str, *options: str) -> str:
    """Run the Job that `helm template` renders, wait until it has `condition`, and return its log."""
    hooks = run(*release.helm("template"), *options, "--show-only=templates/plan.yaml")
    kubectl("replace", "--force", "--filename=-", stdin=hooks)
    kubectl("wait", f"job/{release.name}-plan", f"--for=condition={condition}", TIMEOUT)
    return kubectl("logs", f"job/{release.name}-plan")


def _reloads(node: str) -> int:
    return kubectl("logs", node).count(f"{RELOADED}: certificates")


def _reload_certificates(reloads: dict[str, int]) -> None:
    for node in reloads:
        inside(node, "sh", "-c", "kill -HUP 1")  # saves up to a minute, after which a node looks by itself
    expect("every node logs the reload", lambda: all(_reloads(node) > count for node, count in reloads.items()))


def _back_up(release: Release) -> Path:
    """Run the CronJob, and return the file that its log names."""
    job = f"{release.name}-now"
    kubectl("create", "job", job, f"--from=cronjob/{release.name}-backup")
    kubectl("wait", f"job/{job}", "--for=condition=Complete", TIMEOUT)
    return Path(re.findall(r"/backups/\S+\.gz", kubectl("logs", f"job/{job}"))[-1])


def _await_point(release: Release) -> float:
    """Wait until the monitor's user sees a point that is newer than this call, and return its Unix time."""
    now_s = float(inside(f"{NAME}-0", "date", "+%s")) + 1
    expect("the follower stores a point", lambda: _scrape_max(release, "kvnode_last_point") > now_s)
    return _scrape_max(release, "kvnode_last_point")


def _scrape_max(release: Release, metric: str) -> float:
    """Scrape the nodes as the ServiceMonitor does, and return the greatest value of a metric."""
    credentials = "".join((release.certs / file).read_text() for file in ("monitor.pem", "monitor.key"))
    hosts = (f"{pod}.{NAME}.{release.namespace}.svc" for pod in release.pods())
    pages = kubectl("exec", "--stdin", "application", "--", "python", "-c", _SCRAPE, *hosts, stdin=credentials)
    return max(float(line.split()[-1]) for line in pages.splitlines() if line.startswith(metric))
