"""The Kubernetes deployment never stops a pod while another is down. A script stands in for kubectl."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest
import yaml

DEPLOY = Path(__file__).parents[2] / "scripts/deploy"
KUBECTL = r"""#!/bin/sh
# An evicted pod keeps its uid for one query, is absent for the next, and then has a new uid.
pod=$(echo "$*" | grep -o 'kvnode-[0-9]')
case "$*" in
    *metadata.namespace*) echo shop; exit ;;
    *spec.replicas*) echo 3; exit ;;
    *metadata.uid*)
        if [ ! -e "$pod" ]; then echo old; exit; fi
        echo >> "$pod"
        case $(($(wc -l < "$pod"))) in 1) echo old ;; 2) ;; *) echo new; echo "replaced $pod" >> log ;; esac
        exit ;;
    *"kvnode status --wait"*) step="settle $pod" ;;
    *"/api/v1/namespaces/shop/pods/$pod/eviction"*) cat > "$pod.json"; : > "$pod"; step="evict $pod" ;;
    *condition=Ready*) step="ready $pod" ;;
    *) exit 2 ;;
esac
echo "$step" >> log
[ "$step" != "$FAILS" ]
"""
STEPS = [
    *(f"{step} kvnode-{number}" for number in (2, 1, 0) for step in ("settle", "evict", "replaced", "ready")),
    "settle kvnode-0",
]


def restart(folder: Path, fails: str = "") -> tuple[int, list[str]]:
    for name, text in (("kubectl", KUBECTL), ("sleep", "#!/bin/sh\n")):
        (folder / name).write_text(text)
        (folder / name).chmod(0o700)
    environment = {"PATH": f"{folder}:{os.defpath}", "FAILS": fails}
    done = subprocess.run([DEPLOY / "restart-pods.sh", "shop"], cwd=folder, env=environment, timeout=60)
    return done.returncode, (folder / "log").read_text().splitlines()


def test_pods_start_together_and_the_controller_never_restarts_them() -> None:
    _, budget, stateful = yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text())
    assert stateful["spec"]["podManagementPolicy"] == "Parallel"
    assert stateful["spec"]["updateStrategy"] == {"type": "OnDelete"}
    assert budget["spec"]["maxUnavailable"] == 1


def test_each_pod_is_evicted_after_the_previous_one_is_back(tmp_path: Path) -> None:
    assert restart(tmp_path) == (0, STEPS)
    eviction = yaml.safe_load((tmp_path / "kvnode-1.json").read_text())
    assert eviction == {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "kvnode-1"}}


@pytest.mark.parametrize("step", ["settle kvnode-2", "evict kvnode-2", "ready kvnode-2", "settle kvnode-1"])
def test_the_restart_stops_at_the_first_failure(tmp_path: Path, step: str) -> None:
    assert restart(tmp_path, fails=step) == (1, STEPS[: STEPS.index(step) + 1])
