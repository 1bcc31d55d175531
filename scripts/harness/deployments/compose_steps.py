"""The drill's steps for Docker Compose, which follow docs/how-to/deploy-in-zones.md in a copy of scripts/deploy."""

from __future__ import annotations

import json
import os
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import yaml

from kvnode.server.process.reloading import RELOADED
from scripts.harness.deployments.commands import (
    DEPLOY,
    ROOT,
    WAIT_S,
    attempt,
    confirm,
    confirm_refusal,
    expect,
    new_token,
    old_deploy,
    run,
)

_NODES = ("kvnode-0", "kvnode-1", "kvnode-2")
_STRONG = "--consistency=strong"
_compose = partial(run, "docker", "compose")


def compose(name: str) -> None:
    """Build and start the services, revoke a token, kill a node, and recreate the containers."""
    with _project(name, DEPLOY):
        survives = json.loads(_kvnode("status", "--json"))["survives"]
        confirm("status knows that the nodes share a host", survives["node"] and not survives["host"], survives)
        confirm("no node has the CA's key", "ca.key" not in _compose("exec", "kvnode-0", "ls", "certs"))
        _revoke_token(name)
        _compose("kill", "kvnode-2")
        _kvnode("put", "alan", "1912", _STRONG)
        _compose("stop")
        codes = _compose("ps", "--all", "--format={{.ExitCode}}", "kvnode-0", "kvnode-1").split()
        confirm("the nodes exit with code 0 on SIGTERM", codes == ["0", "0"], codes)
        _compose("down")
        _up()
        confirm("new containers have a write that one node missed", "1912" in _kvnode("get", "alan", _STRONG))


def compose_upgrade(name: str) -> None:
    """Replace the previous release's Compose file in a running project."""
    with _project(name, old_deploy()):
        _kvnode("put", "alan", "1912", _STRONG)
        _copy(DEPLOY)
        _up()
        confirm("the data is still there", "1912" in _kvnode("get", "alan", _STRONG))
        _revoke_token(name)


def unit(name: str) -> None:
    """Run the command of kvnode@.service as its user, in containers. The image has the paths of a host."""
    settings = dict(re.findall(r"^(\w+)=(.*)", (DEPLOY / "kvnode@.service").read_text(), re.MULTILINE))
    shared = {"user": settings["User"], "working_dir": "/", "command": []}
    changes = {node: {"entrypoint": settings["ExecStart"].replace("%i", node), **shared} for node in _NODES}
    with _project(name, DEPLOY, **changes):
        _kvnode("put", "ada", "1815", _STRONG)
        confirm("the unit's command serves", "1815" in _kvnode("get", "ada", _STRONG))


@contextmanager
def _project(name: str, deploy: Path, **changes: dict[str, object]) -> Iterator[None]:
    _copy(deploy)
    build = {"context": str(ROOT), "args": {"KVNODE_COMPILE": os.environ.get("KVNODE_COMPILE", "1")}}
    services = {service: {"build": build, **changes.get(service, {})} for service in ("certs", *_NODES)}
    Path("compose.override.yaml").write_text(yaml.safe_dump({"services": services}))
    os.environ["COMPOSE_PROJECT_NAME"] = name  # the file's own name could be that of the caller's cluster
    try:
        _up()
        yield
    finally:
        Path("compose.log").write_text(attempt("docker", "compose", "logs").stdout)
        _compose("down", "--volumes", "--rmi=local")


def _copy(deploy: Path) -> None:
    shutil.copytree(deploy, ".", dirs_exist_ok=True)


def _up() -> None:
    _compose("up", "--detach", "--wait")
    _kvnode("status", "--wait", str(WAIT_S))


def _kvnode(*words: str) -> str:
    return _compose("exec", "--workdir=/etc/kvnode", "kvnode-0", "kvnode", *words)


def _revoke_token(name: str) -> None:
    without = Path("cluster.toml").read_text()
    token, digest = new_token()
    _edit_and_reload(f'{without}\n[users.shop]\ntoken_sha256 = ["{digest}"]\nmay = [{{ do = "admin" }}]\n')
    _compose("cp", "kvnode-0:/etc/kvnode/certs/ca.pem", ".")
    put = [
        *("docker", "run", "--rm", "--user=4242", "--workdir=/", f"--network={name}_default"),
        f"--volume={Path.cwd()}/ca.pem:/ca.pem:ro,z",
        f"--env=KVNODE_URL=kvnode://:{token}@kvnode-0.kvnode:7401?ca=/ca.pem",
        *(f"{name}-kvnode-0", "put", "ada", "1815"),
    ]
    done = attempt(*put)
    confirm("another user's container writes with ca.pem and a token", done.returncode == 0, done.stderr)
    _edit_and_reload(without)
    confirm_refusal("a revoked token is refused", "matches this token", *put)


def _edit_and_reload(text: str) -> None:
    """Save the cluster file by renaming, as many editors do, and wait until each node has reloaded it."""
    before = _compose("logs").count(RELOADED)
    draft = Path("cluster.draft")
    draft.write_text(text)
    draft.chmod(0o644)
    draft.replace("cluster.toml")
    for node in _NODES:
        _compose("exec", node, "sh", "-c", "kill -HUP 1")
    expect(f'the nodes log "{RELOADED}"', lambda: _compose("logs").count(RELOADED) >= before + len(_NODES))
