"""apply-ring.sh changes the ring only if the cluster file has the pods' real zones. A script stands in for kubectl."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

pytestmark = pytest.mark.slow

SCRIPT = Path(__file__).parents[2] / "scripts/deploy/apply-ring.sh"
KUBECTL = r"""#!/bin/sh
# The nodes and the file appear only at the second look. A machine's zone is the letter in its name.
is_late() { [ ! -e "$1" ] && touch "$1"; }
case "$*" in
    *"python -c"*) shift 7; exec "$PYTHON" "$@" ;;
    *metadata.namespace*) echo shop ;;
    *spec.replicas*) echo $(($(echo "$MACHINES" | wc -w))) ;;
    *spec.nodeName*) echo "$MACHINES" | cut -d ' ' -f $((${4#pod/kv-} + 1)) ;;
    *node/*) echo "${4#node/}" | tr -d 0-9 ;;
    *configmap/kv*) cat file ;;
    *"kvnode ring"*) is_late asked || tee known < file ;;
    *"cat cluster.toml") is_late looked || tee arrived < file ;;
    *"kvnode apply --yes"*) [ -e known ] && [ -e arrived ] && echo applied ;;
    *) exit 2 ;;
esac
"""


def run(folder, zones, machines):
    for name, text in (("kubectl", KUBECTL), ("sleep", "#!/bin/sh\n")):
        (folder / name).write_text(text)
        (folder / name).chmod(0o700)
    (folder / "file").write_text(
        "".join(f'[[nodes]]\nid = "kv-{n}"\nzone = "{zone}"\n' for n, zone in enumerate(zones))
    )
    variables = {"PATH": f"{folder}:{os.defpath}", "PYTHON": sys.executable, "MACHINES": machines}
    return subprocess.run([SCRIPT, "shop", "kv"], cwd=folder, env=variables, capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize(
    ("zones", "machines"),
    [("abc", "z1 x1 y1"), ("abcab", "x1 y1 z1 x2 y1"), ([""] * 3, "1 1 2"), (["x1", "x2", "x1"], "x1 x2 x1")],
)
def test_zones_that_fit_are_applied_once_the_nodes_and_the_file_are_there(tmp_path, zones, machines):
    done = run(tmp_path, zones, machines)
    assert (done.returncode, done.stdout) == (0, "applied\n"), done.stderr


@pytest.mark.parametrize(
    ("zones", "machines", "real"),
    [
        ("abcab", "a1 c1 b1 b2 c2", "acbbc"),
        ("abc", "x1 x2 x3", "xxx"),
        ("xxxx", "x1 x2 x3 x1", ["x1", "x2", "x3", "x1"]),
        ("aab", "x1 y1 z1", "xyz"),
        ("abc", "1 2 1", "121"),
    ],
)
def test_other_zones_are_rejected_with_values_that_are_accepted(tmp_path, zones, machines, real):
    done = run(tmp_path, zones, machines)
    assert (done.returncode, yaml.safe_load(done.stdout)) == (4, {"zones": list(real)})
    assert f"kv-1 is declared in zone {zones[1]}, but runs in zone {real[1][0]}" in done.stderr
    assert run(tmp_path, real, machines).returncode == 0
