"""A Helm release as its operator handles it, and the application that uses it.

All commands use the kubeconfig that `drill.py` has written, which has only the drill's context and namespace.
"""

from __future__ import annotations

import json
import subprocess
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import yaml

from scripts.harness.deployments import load
from scripts.harness.deployments.commands import DEPLOY, WAIT_S, attempt, confirm, expect, run

NAME = "kv"
"""Not the guide's name, so that a name that a template has fixed shows."""
CHART = DEPLOY / "chart"
TIMEOUT = f"--timeout={WAIT_S}s"
SMALL = {"requests": {"cpu": "200m", "memory": "128Mi"}}
"""Fits a small machine. With less CPU than the chart's Job requests, a busy machine would starve the nodes."""
BACKUPS = {"persistentVolumeClaim": {"claimName": "backups"}}
_LOAD = ("kubectl", "exec", "--stdin", "application", "--", "python", "/load/load.py")
_APPLICATION = """
apiVersion: v1
kind: Pod
metadata: {{ name: application }}
spec:
  nodeName: "{machine}"
  terminationGracePeriodSeconds: 0
  securityContext: {{ runAsNonRoot: true, seccompProfile: {{ type: RuntimeDefault }} }}
  volumes:
    - {{ name: load, configMap: {{ name: load }} }}
    - {{ name: user, secret: {{ secretName: {name}-gateway }} }}
  containers:
    - name: application
      image: "{image}"
      imagePullPolicy: IfNotPresent
      command: [sleep, infinity]
      resources: {{ requests: {{ cpu: 200m }} }}
      securityContext: {{ allowPrivilegeEscalation: false, capabilities: {{ drop: [ALL] }} }}
      volumeMounts: [{{ name: load, mountPath: /load }}, {{ name: user, mountPath: /etc/kvnode/certs }}]
      env:
        - {{ name: GATEWAY_URL, value: "https://{name}-gateway:3500" }}
        - {{ name: KVNODE_URL, value: "kvnode://{name}.{namespace}.svc:7401" }}
        - {{ name: KVNODE_CA, value: certs/ca.pem }}
        - {{ name: KVNODE_CERT, value: certs/gateway.pem }}
        - {{ name: KVNODE_KEY, value: certs/gateway.key }}
"""

kubectl = partial(run, "kubectl")


def get(*words: str) -> Any:
    """Return an object of Kubernetes, or a list of them."""
    return json.loads(kubectl("get", *words, "--output=json"))


def inside(pod: str, *command: str) -> str:
    """Run a command in a pod, and return its stdout."""
    return kubectl("exec", pod, "--", *command)


class Release:
    """A release's values, and the writes that it has acknowledged."""

    def __init__(self, namespace: str, image: str, name: str = NAME) -> None:
        self.namespace, self.name = namespace, name
        self.certs = Path(f"{name}.{namespace}/certs")
        self.written: dict[str, list[str]] = defaultdict(list)
        self.values: dict[str, Any] = {
            "image": image,
            "nodes": 3,
            "zones": ["a", "b", "c"],
            "resources": SMALL,
            "stores": {"money": {"consistency": "strong"}},
            "users": {"gateway": {"may": [{"do": "write", "store": store} for store in ("money", "statestore")]}},
            "gateway": {"enabled": True, "resources": SMALL},
        }

    def _values_option(self) -> str:
        Path("values.json").write_text(json.dumps(self.values))
        return "--values=values.json"

    def helm(self, verb: str, chart: Path = CHART) -> list[str | Path]:
        """Return a command of Helm with the current values."""
        return ["helm", verb, self.name, chart, self._values_option()]

    def create_secrets(self, *options: str) -> list[str | Path]:
        """Return the command that issues the certificates for the current values."""
        return [DEPLOY / "create-secrets.sh", *options, self.name, self._values_option()]

    def script(self, file: str) -> list[str | Path]:
        """Return the command of a script that takes the namespace and the name."""
        return [DEPLOY / file, self.namespace, self.name]

    def kvnode(self, *words: str) -> str:
        """Run a command as the administrator."""
        return inside(f"{self.name}-0", "kvnode", *words)

    def pods(self, suffix: str = "") -> dict[str, Any]:
        """Return the nodes' pods by name, or those with a suffix such as "-gateway"."""
        pods = get("pods", f"--selector=app.kubernetes.io/name={self.name}{suffix}")["items"]
        return {pod["metadata"]["name"]: pod for pod in pods}

    def containers(self) -> set[str]:
        """Return the ids of the nodes' containers, which change with every restart."""
        return {pod["status"]["containerStatuses"][0]["containerID"] for pod in self.pods().values()}

    def machines(self) -> dict[str, str]:
        """Return the machine of each node."""
        return {name: pod["spec"]["nodeName"] for name, pod in self.pods().items()}

    def revision(self) -> str:
        """Return Helm's latest revision."""
        return str(json.loads(run("helm", "status", self.name, "--output=json"))["version"])

    def cluster_file(self) -> str:
        """Return the text in the ConfigMap."""
        return str(get(f"configmap/{self.name}")["data"]["cluster.toml"])

    def install(self, chart: Path = CHART) -> None:
        """Create the Secrets, install a chart, and wait until the cluster serves."""
        run(*self.create_secrets())
        run(*self.helm("install", chart))
        self.settle()

    def uninstall(self) -> None:
        """Uninstall the release, which keeps its volumes."""
        run("helm", "uninstall", self.name)
        expect("the pods are gone", lambda: not self.pods() and not self.pods("-gateway"))

    def upgrade(self) -> None:
        """Upgrade to the current values."""
        run(*self.helm("upgrade"))
        self.refresh()

    def roll_back(self, revision: str) -> None:
        """Return to a revision and its values."""
        run("helm", "rollback", self.name, revision)
        self.values = json.loads(run("helm", "get", "values", self.name, "--output=json"))
        self.refresh()

    def refresh(self) -> None:
        """Touch the pods, so that the kubelets update their files now instead of within two minutes."""
        attempt("kubectl", "annotate", "pods", "--all", "--overwrite", f"refreshed={time.time()}")  # a pod may just end

    def await_file(self, path: str, text: str, *pods: str) -> None:
        """Wait until the pods have this text in a file."""
        pending = list(pods)

        def has_arrived() -> bool:
            while pending and inside(pending[-1], "cat", path) == text:
                pending.pop()
            if pending:
                self.refresh()
            return not pending

        expect(f"{path} reaches the pods", has_arrived)

    def settle(self) -> None:
        """Wait until all pods are ready, and the nodes have caught up."""
        count = self.values["nodes"]
        expect(f"{count} nodes are ready", lambda: list(map(is_ready, self.pods().values())) == [True] * count)
        self.kvnode("status", "--wait", str(WAIT_S))
        if self.values["gateway"]["enabled"]:
            kubectl("rollout", "status", f"deployment/{self.name}-gateway", TIMEOUT)
            expect("3 gateways are ready", lambda: list(map(is_ready, self.pods("-gateway").values())) == [True] * 3)

    def apply_ring(self) -> None:
        """Admit the new nodes. If the script refuses the zones, first correct them as it says."""
        done = attempt(*self.script("apply-ring.sh"))
        if done.returncode:
            confirm(
                f"wrong zones are refused, with {done.stdout.strip()}", done.stdout.startswith("zones:"), done.stderr
            )
            self.values |= yaml.safe_load(done.stdout)
            self.upgrade()
            run(*self.script("apply-ring.sh"))
        self.settle()

    def start_application(self) -> None:
        """Start the application's pod beside the first node, whose machine no step disturbs."""
        machine, image = self.machines()[f"{self.name}-0"], self.values["image"]
        pod = _APPLICATION.format(name=self.name, namespace=self.namespace, machine=machine, image=image)
        kubectl("create", "configmap", "load", f"--from-file={load.__file__}")
        kubectl("create", "--filename=-", stdin=pod)
        kubectl("wait", "pod/application", "--for=condition=Ready", TIMEOUT)
        with self.under_load():
            time.sleep(3)

    @contextmanager
    def under_load(self) -> Iterator[None]:
        """Run the application during the block, and confirm that no call failed and no write was ever lost."""
        output = Path("load.txt")
        with (
            output.open("w") as file,
            subprocess.Popen([*_LOAD, "write"], stdin=subprocess.PIPE, stdout=file) as process,
        ):
            try:
                expect("the application starts", lambda: output.read_text() or process.poll() is not None)
                yield
                is_running = process.poll() is None
                process.communicate(timeout=WAIT_S)
            finally:
                process.kill()
        confirm("the application ran throughout", is_running and process.returncode == 0)
        kinds: dict[str, load.Outcomes] = json.loads(output.read_text().splitlines()[-1])
        for outcomes in kinds.values():
            self.written[outcomes["store"]] += outcomes["acknowledged"]
        self.verify()
        errors = [f"{kind}: {error}" for kind, outcomes in kinds.items() for error in outcomes["errors"]]
        counts = (f"{len(each['acknowledged'])} {kind} (<= {each['slowest_s']:.1f} s)" for kind, each in kinds.items())
        confirm(f"no call failed: {', '.join(counts)}", not errors, "\n".join(errors))

    def verify(self) -> None:
        """Read every acknowledged write."""
        lost = json.loads(run(*_LOAD, "verify", stdin=json.dumps(self.written)))
        confirm(f"all {sum(map(len, self.written.values()))} acknowledged writes are there", not lost, lost)


def is_ready(pod: dict[str, Any]) -> bool:
    """Return whether a pod is ready, and is not being deleted."""
    conditions = {each["type"]: each["status"] for each in pod["status"].get("conditions", ())}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]
