#!/usr/bin/env python3
"""Test the Helm chart against a real Kubernetes control plane, with local processes in place of pods.

It installs a release as docs/how-to/deploy-on-kubernetes.md does, and then runs the given STEPS, or all of them.
Everything runs in new user, network, mount and PID namespaces that have only loopback addresses, so it can reach no
other cluster and leaves nothing behind. It requires Linux, iproute2 and the programs of this command on the PATH:

    micromamba create -p DIR -c conda-forge kubernetes-helm kubernetes-client kubernetes-server etcd
"""

from __future__ import annotations

import http.client
import itertools
import json
import os
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import click

sys.path.append(str(Path(__file__).resolve().parents[3]))  # `scripts` is imported from the clone; it is not installed

import kvclient.sync
from scripts.generators.manifests import MANIFESTS
from scripts.harness.deployments.check import expect
from scripts.harness.deployments.control_plane import PROGRAMS, ControlPlane
from scripts.harness.deployments.kubelet import Machines, Pod

DEPLOY = Path(__file__).resolve().parents[2] / "deploy"
INSTALL = "micromamba create -p DIR -c conda-forge kubernetes-helm kubernetes-client kubernetes-server etcd"
NAME, NAMESPACE = "kv", "shop"
"""Neither is the default, so that a name that a template has fixed shows."""
CERTS = Path(f"{NAME}.{NAMESPACE}/certs")
STALE_DNS_S = 30
"""The time for which CoreDNS caches a name in a cluster that kubeadm has set up."""
STALE_ENDPOINTS_S = 3
CALL_PAUSE_S = 0.05
COMMAND_TIMEOUT_S = 600
KUBECTL_WITHOUT_EXEC = f"""#!/bin/sh
# Only a kubelet can serve `exec`, so run its command with the administrator's cluster file.
[ "$3" = exec ] || PATH=${{PATH#*:}} exec kubectl "$@"
shift 5 && cd {CERTS.parent} && exec "$@"
"""
OLD_COMMIT, OLD_VERSION = "482ade571818c85c455e75165672ee7667f5e449", "0.7.0"
"""The previous release, from which the step `upgrade` starts. Nodes link with no older one (R137)."""


def run(*command: str | Path, stdin: str = "", may_fail: bool = False) -> subprocess.CompletedProcess[str]:
    """Run a command. Raises ClickException with its output if it fails, unless it may."""
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False, timeout=COMMAND_TIMEOUT_S)
    if done.returncode and not may_fail:
        raise click.ClickException(f"{' '.join(map(str, command))} failed:\n{done.stdout}{done.stderr}")
    return done


def kubectl(*words: str, stdin: str = "", may_fail: bool = False) -> subprocess.CompletedProcess[str]:
    """Run kubectl in the release's namespace."""
    return run("kubectl", f"--namespace={NAMESPACE}", *words, stdin=stdin, may_fail=may_fail)


def helm(*words: str | Path, may_fail: bool = False) -> subprocess.CompletedProcess[str]:
    """Run Helm in the release's namespace."""
    return run("helm", *words, f"--namespace={NAMESPACE}", may_fail=may_fail)


def confirm(claim: str, holds: object, details: object = "") -> None:
    """Print `claim`. Raises ClickException unless it holds now."""
    if not holds:
        raise click.ClickException(f"check failed: {claim}\n{details}")
    expect(claim, lambda: True)


def host(number: int) -> str:
    """Return the host name of a node."""
    return f"{NAME}-{number}.{NAME}.{NAMESPACE}.svc"


def connect(user: str = "admin") -> kvclient.sync.Kv:
    """Return a client with the default timeout, whose calls are strong."""
    ca, cert, key = (str(CERTS / file) for file in ("ca.pem", f"{user}.pem", f"{user}.key"))
    addresses = [f"{host(number)}:7401" for number in range(3)]
    return kvclient.sync.connect(addresses, consistency="strong", ca=ca, cert=cert, key=key)


@contextmanager
def without_failure(what: str, call: Callable[[], object]) -> Iterator[None]:
    """Repeat `call` in a thread during the `with` block, and confirm that it never failed."""
    stopped = threading.Event()
    errors: list[Exception] = []
    durations_s: list[float] = []

    def repeat() -> None:
        while not stopped.wait(CALL_PAUSE_S):
            began_s = time.monotonic()
            try:
                call()
            except (kvclient.KvError, OSError, http.client.HTTPException) as error:
                errors.append(error)
            durations_s.append(time.monotonic() - began_s)

    thread = threading.Thread(target=repeat, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()
    claim = f"none of {len(durations_s)} {what} failed; the slowest took {max(durations_s):.1f} s"
    confirm(claim, not errors, f"{len(errors)} failed, first with {errors[:1]}")


class Release:
    """The release under test. Each of `STEPS` is a method, and leaves three healthy nodes."""

    def __init__(self, api: ControlPlane, machines: Machines) -> None:
        self._api, self._machines = api, machines
        self._values: dict[str, Any] = {"stores": {"money": {"consistency": "strong"}}}
        self._numbers = itertools.count()
        self._written: dict[str, int] = {}

    def install(self) -> None:
        """Create the Secrets, and install the chart in a namespace with the strictest Pod Security Standard."""
        self._create_secrets()
        kubectl("label", "namespace", NAMESPACE, "pod-security.kubernetes.io/enforce=restricted")
        kubectl("apply", "--dry-run=server", *(f"--filename={DEPLOY / file}" for file in MANIFESTS))
        confirm("the rendered check passes before the installation", "is valid" in self._rendered_check("Complete"))
        self._helm("install")
        self._wait_for_nodes()
        zones = {pod.resource["spec"]["nodeName"][0] for pod in self._nodes()}
        confirm("the nodes are in three zones", len(zones) == 3)
        with connect() as kv:
            for _ in range(100):
                self._write(kv)
        secrets = kubectl("get", "secrets", "--output=json").stdout
        confirm("no Secret has the CA's key", '"ca.pem"' in secrets and '"ca.key"' not in secrets)
        self._create_secrets()
        confirm("a second run changes no Secret", kubectl("get", "secrets", "--output=json").stdout == secrets)
        CERTS.rename("moved")
        refusal = self._create_secrets(may_fail=True).stderr
        Path("moved").rename(CERTS)
        confirm("a run without the CA is refused", "has a CA that is not in" in refusal, refusal)

    def stores(self) -> None:
        """Change stores and users with an upgrade, have one refused, and roll back."""
        stores, pids = self._values["stores"], self._pids()
        stores |= {"sessions": {"ttl": "1h"}, "likes": {"type": "counter"}}
        self._values["users"] = {"shop": {"may": [{"do": "write", "store": "sessions"}]}}
        self._create_secrets()
        with self._writing():
            self._helm("upgrade")
            expect("an upgrade adds stores", lambda: self._ttl() == 3600)
            self._wait_for_files()
            with connect("shop") as kv:
                confirm("a new user can write", kv.store("sessions").put("ada", 1815))
            stores["sessions"]["ttl"] = 60
            self._helm("upgrade")
            expect("an upgrade changes a store", lambda: self._ttl() == 60)
            helm("rollback", NAME)
            expect("a rollback changes it back", lambda: self._ttl() == 3600)
            stores["sessions"]["ttl"] = 3600
        for table, reason in (({"w": 4}, "more than replicas"), ({"type": "set"}, "rejected")):
            self._values["stores"] = stores | {"money": table}
            before = self._cluster_file()
            code = self._helm("upgrade", may_fail=True).returncode
            log = self._machines.pod(f"{NAME}-plan").log.read_text()
            is_refused = code and reason in log and self._cluster_file() == before
            confirm(f"an upgrade with {table} fails, and changes nothing", is_refused, log)
            confirm("so does the check of `helm template`", reason in self._rendered_check("Failed"))
        self._values["stores"] = stores
        self._helm("upgrade")
        confirm("no node was restarted", self._pids() == pids)

    def drain(self) -> None:
        """Drain the machines of two nodes in turn, as fast as the disruption budget allows, while DNS is stale."""
        old = self._nodes()[1:]
        with self._writing(), self._stale_dns():
            for pod in old:
                kubectl("drain", pod.resource["spec"]["nodeName"], "--timeout=3m")
            self._wait_for_nodes()
        kubectl("uncordon", *(pod.resource["spec"]["nodeName"] for pod in old))
        confirm("both nodes have moved", all(self._machines.pod(pod.name).address != pod.address for pod in old))

    def restart(self) -> None:
        """Upgrade the nodes' pods with restart-pods.sh."""
        pids = self._pids()
        self._values["image"] = "localhost/kvnode:2"
        self._helm("upgrade")
        Path("bin").mkdir(exist_ok=True)
        Path("bin/kubectl").touch(0o700)
        Path("bin/kubectl").write_text(KUBECTL_WITHOUT_EXEC)
        with self._writing():
            time.sleep(3)
            confirm("a new image restarts no node by itself", self._pids() == pids)
            run(
                "env",
                f"PATH={Path('bin').absolute()}:{os.environ['PATH']}",
                DEPLOY / "restart-pods.sh",
                NAMESPACE,
                NAME,
            )
        images = {pod.resource["spec"]["containers"][0]["image"] for pod in self._nodes()}
        confirm("after the script, all nodes have it", images == {self._values["image"]})

    def authority(self) -> None:
        """Replace the CA."""
        old = (CERTS / "ca.pem").read_text()

        def has_files(pod: Pod) -> bool:
            files = ("ca.pem", f"{pod.name}.pem", f"{pod.name}.key")
            return all(pod.execute("cat", f"certs/{file}").stdout == (CERTS / file).read_text() for file in files)

        with self._writing():
            for step in (["--new-ca"], [], ["--end-old-ca"]):
                run(DEPLOY / "create-secrets.sh", *step, NAME, *self._options())
                expect("the certificates reach the pods", lambda: all(map(has_files, self._nodes())))
                for pid in self._pids():
                    os.kill(pid, signal.SIGHUP)  # saves up to a minute, after which a node looks by itself
                time.sleep(3)
            self._wait_for_nodes()
        confirm("the old CA is gone", old not in (CERTS / "ca.pem").read_text())

    def volume(self) -> None:
        """Lose the volume of a node, and rebuild it."""
        lost = f"{NAME}-2"
        with self._writing():
            kubectl("delete", "--wait=false", f"pvc/data-{lost}", f"pod/{lost}")
            expect("the node asks to be rebuilt", lambda: f"kvnode replace {lost}" in self._kvnode("ring"))
            eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": f"{NAME}-1"}})
            path = f"/api/v1/namespaces/{NAMESPACE}/pods/{NAME}-1/eviction"
            time.sleep(10)  # two readiness probes
            refusal = kubectl("create", "--raw", path, "--filename=-", stdin=eviction, may_fail=True).stderr
            confirm("no other node can be evicted meanwhile", "disruption budget" in refusal, refusal)
            self._kvnode("replace", lost, "--yes")
            self._wait_for_nodes()
        self._check_data()

    def scale(self) -> None:
        """Grow to five nodes, fail to stop members, and shrink with an upgrade and a rollback."""
        three, added = self._revision(), [f"{NAME}-3", f"{NAME}-4"]
        with self._writing():
            self._values |= {"nodes": 5, "zones": list("abcab")}
            self._create_secrets()
            self._helm("upgrade")
            expect("the new nodes ask to join", lambda: self._kvnode("ring").count("kvnode join") == 2)
            for node in added:
                self._kvnode("join", node, "--yes")
            self._wait_for_nodes()
            five, before = self._revision(), self._cluster_file()
            code = helm("rollback", NAME, three, may_fail=True).returncode
            log = self._machines.pod(f"{NAME}-plan").log.read_text()
            is_refused = code and f"({', '.join(added)})" in log and self._cluster_file() == before
            confirm("a rollback that would stop members fails, and changes nothing", is_refused, log)
            helm("rollback", NAME, five)  # Helm has left the release pending
            self._wait_for_nodes()
            self._values |= {"nodes": 3, "zones": list("abc")}
            refusal = self._helm("upgrade", may_fail=True).stderr
            confirm("two nodes cannot be removed at once", "lower nodes by one" in refusal, refusal)
            confirm("nor with `helm template`", "would stop members" in self._rendered_check("Failed"))
            self._values |= {"nodes": 4, "zones": list("abca")}
            confirm("nor can one that is a member", self._helm("upgrade", may_fail=True).returncode)
            self._kvnode("leave", added[1], "--yes")
            self._helm("upgrade")
            self._kvnode("leave", added[0], "--yes")
            helm("rollback", NAME, three)
            del self._values["nodes"], self._values["zones"]
            self._wait_for_files()
            self._wait_for_nodes()
        self._check_data()

    def gateway(self) -> None:
        """Replace the gateway's pods while callers, whose endpoints are stale, open new connections."""
        self._values["gateway"] = {"enabled": True, "replicas": 2}
        self._helm("upgrade")
        service = f"{NAME}-gateway"
        expect("two gateways are ready", lambda: len(self._machines.endpoints(service, STALE_ENDPOINTS_S)) == 2)
        old, turns = self._machines.endpoints(service, 0), itertools.count()
        headers = {"dapr-api-token": (CERTS / "api-token").read_text(), "content-type": "application/json"}

        def save() -> None:
            addresses = self._machines.endpoints(service, STALE_ENDPOINTS_S)
            address = addresses[next(turns) % len(addresses)]
            _request(service, (address, 3500), "/v1.0/state/statestore", headers, '[{"key": "k", "value": 1}]')

        with without_failure("requests to the gateway", save):
            self._values["gateway"]["settings"] = {"app_id": "shop"}
            self._helm("upgrade")
            pods = [pod for pod in self._machines.pods.values() if pod.address in old]
            expect("new settings replace its pods", lambda: all(pod.has_ended for pod in pods))
            time.sleep(STALE_ENDPOINTS_S)
        del self._values["gateway"]
        self._helm("upgrade")

    def backup(self) -> None:
        """Run the CronJob, delete the release and its volumes, and install it again from the backup."""
        self._values["backup"] = {"enabled": True, "volume": self._claim("backups")}
        self._helm("upgrade")
        job, file = self._back_up(NAME)
        summary = json.loads(run("kvnode", "restore", "--check", file, "--json").stdout)
        confirm("the backup is a snapshot", summary["snapshot_at"])
        confirm("the backup's user cannot write", job.execute("kvnode", "put", "ada", "1815").returncode == 4)
        expect("the monitor's user sees the time of the backup", lambda: abs(_last_backup_s() - time.time()) < 300)

        self._uninstall()
        self._values["restore"] = {"file": file.name, "volume": self._values["backup"]["volume"]}
        self._helm("install")
        self._wait_for_nodes()
        self._check_data()
        self.volume()  # the new pod still has the option to restore
        file.unlink()
        with self._stale_dns():
            old = self._nodes()
            # kubectl 1.34 can wait forever for the successor of a deleted pod (kubernetes/kubernetes#135562).
            kubectl("delete", "--wait=false", "pods", f"--selector=app.kubernetes.io/name={NAME}")
            expect("all nodes stop", lambda: all(pod.has_ended for pod in old))
            click.echo("      all nodes restart at new addresses, and the backup is gone")
            self._wait_for_nodes()
        self._check_data()

    def upgrade(self) -> None:
        """Install the previous release, rehearse a restore beside it, and upgrade its chart and then its image."""
        self._uninstall()
        old = Path("images", OLD_VERSION)
        old.mkdir(parents=True)
        run("git", "-C", DEPLOY.parents[1], "archive", f"--output={Path('old.tar').absolute()}", OLD_COMMIT)
        run("tar", "-xf", "old.tar", "-C", old)
        backup = {"enabled": True, "volume": self._claim("old-backups")}
        self._values, self._written = {"image": OLD_VERSION, "stores": {"money": {}}, "backup": backup}, {}
        helm("install", NAME, old / "scripts/deploy/chart", *self._options())
        self._wait_for_nodes()
        confirm(f"the nodes run {OLD_VERSION}", OLD_VERSION in self._kvnode("--version"))
        self._kvnode("put", "ada", "1815", "--consistency=strong")
        _, file = self._back_up(NAME)
        self._drill(file)
        pids = self._pids()
        with self._writing():
            helm("upgrade", NAME, DEPLOY / "chart", "--reuse-values", "--set=stores.sessions.ttl=1h")
            expect("the new chart changes a store of the old nodes", lambda: self._ttl() == 3600)
        confirm("no node was restarted", self._pids() == pids)
        confirm("the backups stay where they were", self._back_up(NAME)[1].parent == file.parent)
        self._values |= {"podLabels": {"team": "shop"}, "podAnnotations": {"note": "1"}, "userId": 1_000_680_000}
        self.restart()
        confirm("the nodes run this version", kvclient.__version__ in self._kvnode("--version"))
        self._check_data()

    def _drill(self, file: Path) -> None:
        """Restore `file` into a second release with the same values, and let that release back up."""
        restore = json.dumps({"file": file.name, "volume": self._values["backup"]["volume"]})
        options = [*self._options(), "--set=fullnameOverride=drill,image=new", f"--set-json=restore={restore}"]
        run(DEPLOY / "create-secrets.sh", "second", *options)
        helm("install", "second", DEPLOY / "chart", *options)
        kubectl("wait", "statefulset/drill", "--for=jsonpath={.status.readyReplicas}=3", "--timeout=3m")
        confirm("a drill has the data", "1815" in self._machines.pod("drill-0").execute("kvnode", "get", "ada").stdout)
        before = file.read_bytes()
        is_apart = self._back_up("drill")[1].parent == file.parent / f"drill.{NAMESPACE}"
        confirm("its backup replaces no other", is_apart and file.read_bytes() == before)
        helm("uninstall", "second")

    def _claim(self, name: str) -> dict[str, Any]:
        """Create a claim that all pods can mount, and return it as the source of a volume."""
        spec = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}}
        path = f"/api/v1/namespaces/{NAMESPACE}/persistentvolumeclaims"
        self._api.call("POST", path, {"metadata": {"name": name}, "spec": spec})
        return {"persistentVolumeClaim": {"claimName": name}}

    def _back_up(self, cluster: str) -> tuple[Pod, Path]:
        """Run a cluster's CronJob, and return its pod and the newest backup on its volume."""
        name = f"backup-{next(self._numbers)}"
        kubectl("create", "job", name, f"--from=cronjob/{cluster}-backup")
        kubectl("wait", f"job/{name}", "--for=condition=Complete", "--timeout=90s")
        pod = self._machines.pod(name)
        files = pod.execute("find", "/backups/", "-name", "*.gz").stdout.split()
        return pod, Path(max(files, key=os.path.getmtime)).resolve()

    def _uninstall(self) -> None:
        helm("uninstall", NAME)
        kubectl("delete", "pvc", f"--selector=app.kubernetes.io/name={NAME}")

    def _revision(self) -> str:
        return str(json.loads(helm("status", NAME, "--output=json").stdout)["version"])

    def _rendered_check(self, condition: str) -> str:
        """Run the Job that `helm template` renders, wait until it has `condition`, and return its log."""
        hooks = helm("template", NAME, DEPLOY / "chart", *self._options(), "--show-only=templates/plan.yaml").stdout
        kubectl("replace", "--force", "--filename=-", stdin=hooks)
        kubectl("wait", f"job/{NAME}-plan", f"--for=condition={condition}", "--timeout=90s")
        return self._machines.pod(f"{NAME}-plan").log.read_text()

    def _options(self) -> list[str]:
        Path("values.json").write_text(json.dumps(self._values))
        return [f"--namespace={NAMESPACE}", "--values=values.json"]

    def _create_secrets(self, *, may_fail: bool = False) -> subprocess.CompletedProcess[str]:
        return run(DEPLOY / "create-secrets.sh", NAME, *self._options(), may_fail=may_fail)

    def _helm(self, verb: str, *, may_fail: bool = False) -> subprocess.CompletedProcess[str]:
        return run("helm", verb, NAME, DEPLOY / "chart", *self._options(), may_fail=may_fail)

    def _kvnode(self, *words: str) -> str:
        done = self._machines.pod(f"{NAME}-0").execute("kvnode", *words)
        if done.returncode:
            raise click.ClickException(f"kvnode {' '.join(words)} failed:\n{done.stdout}{done.stderr}")
        return done.stdout

    def _wait_for_nodes(self) -> None:
        count = self._values.get("nodes", 3)

        def are_ready() -> bool:
            pods = self._api.call(
                "GET", f"/api/v1/namespaces/{NAMESPACE}/pods?labelSelector=app.kubernetes.io/name={NAME}"
            )
            running = [self._machines.pods.get(pod["metadata"]["uid"]) for pod in pods["items"]]
            return len(running) == count and all(pod and pod.is_ready and not pod.is_stopping for pod in running)

        expect(f"{count} pods are ready", are_ready)
        self._kvnode("status", "--wait", "60")

    def _wait_for_files(self) -> None:
        def is_current(pod: Pod) -> bool:
            text = pod.execute("cat", "cluster.toml").stdout
            return text.count("\n") == self._cluster_file().count("\n")  # the stand-in rewrites paths and addresses

        expect("the cluster file reaches the pods", lambda: all(map(is_current, self._nodes())))
        time.sleep(3)  # a node reads its file once a second

    def _cluster_file(self) -> str:
        return str(self._api.call("GET", f"/api/v1/namespaces/{NAMESPACE}/configmaps/{NAME}")["data"]["cluster.toml"])

    def _nodes(self) -> list[Pod]:
        return [self._machines.pod(f"{NAME}-{number}") for number in range(3)]

    def _pids(self) -> set[int]:
        return {pod.processes[-1].pid for pod in self._nodes()}

    def _ttl(self) -> int:
        """Return the time to live that a new value of the store "sessions" gets, to the nearest minute."""
        with connect() as kv:
            kv.store("sessions").put("probe", 0)
            item = kv.store("sessions").get("probe")
        return 60 * round((item.expires_at.timestamp() - time.time()) / 60) if item and item.expires_at else 0

    def _write(self, kv: kvclient.sync.Kv) -> None:
        number = next(self._numbers)
        kv.store("money").put(f"key-{number}", number)
        self._written[f"key-{number}"] = number

    @contextmanager
    def _writing(self) -> Iterator[None]:
        with connect() as kv, without_failure("strong writes", lambda: self._write(kv)):
            yield

    @contextmanager
    def _stale_dns(self) -> Iterator[None]:
        self._machines.delay_dns(STALE_DNS_S)
        yield
        self._machines.delay_dns(0)

    def _check_data(self) -> None:
        with connect() as kv:
            money = kv.store("money")
            wrong = [key for key, value in self._written.items() if not (item := money.get(key)) or item.value != value]
        confirm(f"all {len(self._written)} acknowledged writes are there", not wrong, wrong[:10])


STEPS = ("stores", "drain", "restart", "authority", "volume", "scale", "gateway", "backup", "upgrade")


def _request(name: str, address: tuple[str, int], path: str, headers: dict[str, str], body: str | None = None) -> str:
    """Send a request on a new connection, with the monitor's certificate. Raises OSError or HTTPException."""
    context = ssl.create_default_context(cafile=CERTS / "ca.pem")
    context.load_cert_chain(CERTS / "monitor.pem", CERTS / "monitor.key")
    with closing(http.client.HTTPConnection(name, address[1])) as connection:
        connection.sock = context.wrap_socket(socket.create_connection(address, timeout=10), server_hostname=name)
        connection.request("POST" if body else "GET", path, body, headers)
        reply = connection.getresponse()
        if reply.status >= 300:
            raise http.client.HTTPException(f"status {reply.status}: {reply.read()!r}")
        return reply.read().decode()


def _last_backup_s() -> float:
    """Scrape the nodes as the ServiceMonitor does, and return the time of the last backup."""
    pages = (_request(host(number), (host(number), 9401), "/metrics", {}) for number in range(3))
    lines = (line for page in pages for line in page.splitlines() if line.startswith("kvnode_last_backup"))
    return max((float(line.split()[-1]) for line in lines), default=0)


def _isolate(scratch: Path) -> None:
    """Resolve names only through the file `hosts`, and drop the environment, which may name a cluster or a proxy."""
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    os.environ.clear()
    os.environ.update(PATH=path, HOME=str(scratch))
    os.chdir(scratch)
    run("ip", "link", "set", "lo", "up")
    for file, text in (("hosts", "127.0.0.1 localhost\n"), ("nsswitch.conf", "hosts: files\n")):
        (scratch / file).write_text(text)
        run("mount", "--bind", scratch / file, f"/etc/{file}")


def _exit_on_error(failure: threading.ExceptHookArgs) -> None:
    traceback.print_exception(failure.exc_value)
    os._exit(1)


@click.command(help=__doc__)
@click.argument("steps", nargs=-1, type=click.Choice(STEPS), metavar="[STEPS]...")
@click.option("--scratch", type=click.Path(path_type=Path), hidden=True)
def main(steps: tuple[str, ...], scratch: Path | None) -> None:
    """Re-execute in new namespaces, and run the checks."""
    if missing := [name for name in ("helm", "kubectl", *PROGRAMS) if not shutil.which(name)]:
        raise click.ClickException(f"not on the PATH: {', '.join(missing)}; run `{INSTALL}`, and add DIR/bin to it")
    if not all(map(shutil.which, ("ip", "unshare"))):
        raise click.ClickException("Linux, util-linux and iproute2 are required; on Debian: apt install iproute2")
    if scratch is None:
        made = tempfile.mkdtemp(prefix="kvnode-chart.")
        apart = ["unshare", "--map-root-user", "--net", "--pid", "--kill-child", "--mount-proc"]
        if subprocess.call([*apart, sys.executable, *sys.argv, "--scratch", made]):
            raise click.ClickException(f"the logs of the pods and the control plane are in {made}")
        shutil.rmtree(made)
        return
    if os.getpid() != 1:
        raise click.UsageError("--scratch is only for the script's own use")
    _isolate(scratch)
    threading.excepthook = _exit_on_error
    api = ControlPlane(scratch)
    os.environ["KUBECONFIG"] = str(api.kubeconfig)
    api.start()
    machines = Machines(api, scratch, scratch / "hosts")
    machines.start()
    release = Release(api, machines)
    for step in ("install", *(each for each in STEPS if each in (steps or STEPS))):
        click.secho(step, bold=True)
        getattr(release, step)()


if __name__ == "__main__":
    main()
