"""As much of a container engine as `check.py` needs: a Dockerfile's steps in a bare root, and hosts to run them on.

Nothing here cleans up: it runs in mount and process namespaces of its own, and everything ends with them.
"""

from __future__ import annotations

import json
import os
import shlex
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

_FOR_PIP = ("/etc/resolv.conf", "/etc/hosts", "/etc/pip.conf", "/etc/ssl/certs/ca-certificates.crt")
"""With these files of the machine, and its variables, pip finds the same index inside as outside."""


def run(*command: str | Path) -> str:
    """Return what a command prints.  Raises CalledProcessError."""
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout


@dataclass
class Image:
    """A stage of a Dockerfile: its files, and what it says about running them."""

    root: Path
    environment: list[str] = field(default_factory=lambda: ["PATH=/usr/sbin:/usr/bin"])
    directory: str = "/"
    user: str = "0:0"
    commands: dict[str, list[str]] = field(default_factory=dict)
    """ENTRYPOINT, CMD and HEALTHCHECK."""

    def at(self, path: str) -> Path:
        """Return where a path of the image is, seen from outside."""
        return self.root / Path(self.directory, path).relative_to("/")

    def inside(self, *command: str) -> list[str]:
        """Return the command line that runs `command` in it."""
        chroot = ["chroot", f"--userspec={self.user}", str(self.root)]
        return [*chroot, "/usr/bin/env", "-i", f"--chdir={self.directory}", *self.environment, *command]


def build(dockerfile: Path, context: Path, base: Path, scratch: Path) -> Image:
    """Take the steps of a Dockerfile, every FROM being `base`.  An ARG in the environment overrides its default."""
    stages: dict[str, Image] = {}
    image = Image(base)
    passed = [f"{name}={value}" for name, value in os.environ.items() if "PIP_" in name or "_PROXY" in name.upper()]
    lines = dockerfile.read_text().replace("\\\n", "").splitlines()
    for line in (line for line in lines if line and not line.startswith("#")):
        match line.split():
            case ["FROM", *_, name]:
                image = stages[name] = Image(_layer_over(base, scratch / f"stage-{len(stages)}"))
            case ["ARG", setting]:
                name, default = setting.split("=")
                passed.append(f"{name}={os.environ.get(name, default)}")
            case ["ENV", *settings]:
                image.environment += settings
            case ["WORKDIR", directory]:
                image.directory = directory
                image.at(".").mkdir(parents=True, exist_ok=True)
            case ["USER", user]:
                image.user = user
            case ["COPY", stage, source, target] if stage.startswith("--from="):
                run("cp", "-a", stages[stage.removeprefix("--from=")].at(source), image.at(target))
            case ["COPY", *sources, target]:
                run("cp", "-r", *(context / source for source in sources), image.at(target))
            case ["RUN", *_]:
                run(*image.inside(*passed, "sh", "-c", line.removeprefix("RUN")))
            case ["ENTRYPOINT" | "CMD" | "HEALTHCHECK" as name, *_]:
                image.commands[name] = json.loads(line[line.index("[") :])
            case [name, *_] if name != "EXPOSE":
                raise ValueError(f"{dockerfile} has a step that this script cannot take: {line}")
    return image


def _layer_over(base: Path, root: Path) -> Path:
    upper, work = root.with_suffix(".upper"), root.with_suffix(".work")
    run("mkdir", root, upper, work)
    run("mount", "-t", "overlay", "-o", f"lowerdir={base},upperdir={upper},workdir={work}", "overlay", root)
    run("mount", "-t", "proc", "proc", root / "proc")
    run("cp", "--parents", "--remove-destination", *filter(os.path.exists, _FOR_PIP), root)
    return root


def make_hosts(count: int) -> list[str]:
    """Make network namespaces `host0`, ... on a bridge that leads nowhere else, and return their addresses."""
    run("mount", "--mkdir", "-t", "tmpfs", "tmpfs", "/run/netns")
    steps = ["netns add switch", "-n switch link add br0 up type bridge"]
    addresses = [f"192.0.2.{number + 1}" for number in range(count)]
    for number, address in enumerate(addresses):
        steps += [
            f"netns add host{number}",
            f"-n switch link add port{number} up master br0 type veth peer name eth0 netns host{number}",
            f"-n host{number} address add {address}/24 dev eth0",
            f"-n host{number} link set eth0 up",
            f"-n host{number} link set lo up",
        ]
    for step in steps:
        run("ip", *step.split())
    return addresses


@dataclass
class Container:
    """An image on a host, with a root that cannot be written."""

    image: Image
    host: int
    mounts: Sequence[tuple[Path, str, bool]]
    """What, where, and whether it is read-only."""
    command: Sequence[str]

    def inside(self, *command: str) -> list[str]:
        """Return the command line that runs `command` in it, as one process: signals reach it."""
        steps = [["mount", "-o", "remount,bind,ro", str(self.image.root)]]
        for source, target, is_read_only in self.mounts:
            if source.is_file():
                self.image.at(target).touch()
            steps.append(["mount", "--bind", "-r" if is_read_only else "-w", str(source), str(self.image.at(target))])
        steps.append(["exec", "setpriv", "--no-new-privs", *self.image.inside(*command)])
        return ["ip", "netns", "exec", f"host{self.host}", "sh", "-c", " && ".join(map(shlex.join, steps))]
