"""Find the local clusters that run on this machine, from the command lines of their nodes and gateways.

The process table needs no registry that could become stale, and it still lists a cluster whose directory was deleted.
Processes of other users and of other containers are not found.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterator, Set
from contextlib import suppress
from pathlib import Path

from kvclient.errors import ConfigError
from kvnode.local import saved_config, statefile
from kvnode.local.statefile import CONFIG_FILE, LocalError, NodeState

_CHILD = re.compile(
    r"(?<= -P -m kvnode )(?:node |(?=gateway ))(\S+) --config (/.*)/cluster\.toml(?: --\S+)*$", re.DOTALL
)
"""Matches the command of `supervisor.child_command`, and captures the process's name and the data directory."""
_PROC = Path("/proc")


def clusters() -> dict[Path, list[NodeState]]:
    """Return the running processes of each local cluster, by the resolved path of its data directory."""
    found: dict[Path, list[NodeState]] = {}
    command_lines = _lines_in_proc() if (_PROC / "self/cmdline").exists() else _lines_of_ps()
    for pid, line in command_lines:
        if (match := _CHILD.search(line)) and (started := statefile.process_started(pid)):
            name, directory = match.groups()
            process = NodeState(name, address="", pid=pid, started=started, state="", log="")
            found.setdefault(Path(directory).resolve(), []).append(process)
    return found


def listening_on(addresses: Set[tuple[str, int]]) -> Path | None:
    """Return the data directory of a local cluster that has a running process on one of these addresses."""
    wanted = {_canonical(*address) for address in addresses}
    for directory, processes in clusters().items():
        with suppress(ConfigError, OSError):
            config = saved_config.load(directory / CONFIG_FILE)
            names = {each.id for each in processes}
            used = [(node.host, node.port) for node in config.nodes if node.id in names]
            if "gateway" in names:
                used += [(config.gateway.host, port) for port in (config.gateway.http_port, config.gateway.grpc_port)]
            if any(_canonical(*address) in wanted for address in used):
                return directory
    return None


def origin(directory: Path) -> Path | None:
    """Return the user's cluster file for which the cluster in `directory` was started, if that is recorded."""
    with suppress(LocalError):
        if (state := statefile.load(directory)) and state.origin:
            return Path(state.origin)
    return None


def former_directory(file: Path, data_dir: Path) -> Path | None:
    """Return a directory that was the `data_dir` of the cluster `file` before, if it lies beside one of the two."""
    for folder in (file.parent, data_dir.parent):
        with suppress(OSError):
            for directory in sorted(folder.resolve().iterdir()):
                with suppress(LocalError):
                    state = statefile.load(directory)
                    if state is None or state.origin != str(file) or directory == data_dir.resolve():
                        continue
                    if state.overrides.data_dir in ("", str(directory)):  # otherwise --data-dir had chosen it
                        return directory
    return None


def _canonical(host: str, port: int) -> tuple[str, int]:
    return "127.0.0.1" if host.lower() == "localhost" else host, port


def _lines_in_proc() -> Iterator[tuple[int, str]]:
    for process in _PROC.glob("[0-9]*"):
        with suppress(OSError):  # it has exited
            line = (process / "cmdline").read_bytes()
            if b"\0kvnode\0" in line and _context(process) == _context(_PROC / "self"):
                yield int(process.name), os.fsdecode(line).rstrip("\0").replace("\0", " ")


def _context(process: Path) -> tuple[object, ...]:
    """Return a process's user, and the namespaces that give its paths and ports their meaning."""
    return process.stat().st_uid, (process / "ns/mnt").readlink(), (process / "ns/net").readlink()


def _lines_of_ps() -> Iterator[tuple[int, str]]:
    listed = subprocess.run(["ps", "xww", "-o", "pid=", "-o", "args="], capture_output=True, check=False)
    for pid, line in re.findall(r"(?m)^ *(\d+) (.*)$", os.fsdecode(listed.stdout)):
        yield int(pid), line
