"""The state file, lock file and control socket through which commands find and control a local supervisor.

The control protocol is JSON Lines over a Unix socket.

Invariants:
- The kernel holds the lock for as long as the supervisor lives, so a state file without a held lock is stale.
- The state file is replaced atomically; a reader sees either the old or the new version.
- A process is signalled only if its start time matches the recorded one, because process ids are reused.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

import msgspec

from kvclient.internal import runtime
from kvclient.net.addressing.files import read_json
from kvnode.config.cluster import parent_hint
from kvnode.local.overrides import Overrides
from kvnode.util import files, shell

STATE_FILE = "supervisor.json"
LOCK_FILE = "supervisor.lock"
SOCKET_FILE = "control.sock"
CONFIG_FILE = "cluster.toml"
DEFAULT_DATA_DIR = Path(".kvnode")
LOGS = "logs"
SOCKET_PATH_BYTES_MAX = 100
"""Maximum length of the control socket's path.

The operating system allows 104 bytes on macOS and 108 on Linux, including the terminating NUL.
"""
STATE_VERSION = 1
POLL_S = 0.05


class LocalError(Exception):
    """A local cluster cannot be started, found or changed. The message is meant for the user."""


@dataclass(frozen=True, slots=True)
class NodeState:
    """The supervisor's record of one node or the gateway.

    `started` distinguishes the process from a later one with the same pid.
    """

    id: str
    address: str
    pid: int
    started: str
    state: str
    log: str

    @property
    def is_alive(self) -> bool:
        """True if this process is running, and its pid has not been reused."""
        return bool(self.pid) and process_started(self.pid) == self.started


@dataclass(frozen=True, slots=True)
class State:
    """The content of the state file: the supervisor's process, its control socket and its children."""

    pid: int
    started: str
    config: str
    socket: str
    nodes: tuple[NodeState, ...]
    gateway: NodeState | None = None
    version: int = STATE_VERSION
    is_proxied: bool = False
    origin: str = ""
    """The resolved path of the user's cluster file for which `kvnode up` ran. The file need not exist."""
    inode: int = field(default=0, compare=False)
    """The inode of the data directory, which tells a renamed directory from a copy. Release 0.5 records none."""
    overrides: Overrides = field(default_factory=Overrides, hash=False)

    def belongs_to(self, directory: Path) -> bool:
        """Return whether these processes were started in `directory`, under its present or a former name."""
        if self.inode == directory.stat().st_ino:
            return True
        try:
            return Path(self.config).parent.samefile(directory)
        except OSError:
            return not self.inode

    def orphans(self) -> tuple[NodeState, ...]:
        """Return the node and gateway processes that are still running.

        These processes are orphans only if their supervisor has exited.
        """
        children = (*self.nodes, *([self.gateway] if self.gateway else []))
        return tuple(child for child in children if child.is_alive)


def process_started(pid: int) -> str | None:
    """Return a start time that distinguishes process `pid` from others with the same id, or None if it is not running.

    A zombie counts as not running. On Linux the result is the boot id and start tick; elsewhere it is the start time
    from `ps`.
    """
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return None if Path("/proc/self/stat").exists() else _process_started_ps(pid)
    return None if fields[0] in "ZX" else f"{boot}/{fields[19]}"


def _process_started_ps(pid: int) -> str | None:
    reply = subprocess.run(["ps", "-o", "stat=,lstart=", "-p", str(pid)], capture_output=True, text=True, check=False)
    status, _, started = reply.stdout.strip().partition(" ")
    return started.strip() if started and not status.startswith("Z") else None


def save(directory: Path, state: State) -> None:
    """Atomically replace the state file in `directory`."""
    state = replace(state, inode=directory.stat().st_ino)
    files.replace(directory / STATE_FILE, json.dumps(asdict(state), indent=1).encode() + b"\n")


def load(directory: Path) -> State | None:
    """Return the state file in `directory`, whether or not its supervisor is alive, or None if there is none.

    The state file in a copy of a data directory is ignored, because it lists the processes of the original.
    """
    path = directory / STATE_FILE
    try:
        fields = read_json(path)
        if fields["version"] != STATE_VERSION:
            raise LocalError(
                f"{path} has format {fields['version']}, but this version uses format {STATE_VERSION}; use the kvnode"
                " version that wrote it"
            )
        state = msgspec.convert(fields, State)
        return state if state.belongs_to(directory) else None
    except FileNotFoundError:
        return None
    except OSError as error:
        raise LocalError(f"cannot read {path}: {error.strerror}") from error
    except (ValueError, KeyError, TypeError) as error:
        raise LocalError(
            f"{path} is not a valid supervisor state file; remove it if none of its nodes is running"
        ) from error


@contextmanager
def lock(directory: Path) -> Iterator[Callable[[], bool]]:
    """Hold the supervisor lock of `directory`. Raises LocalError if another process holds it.

    Yields a function that returns whether the lock file is still in place, and has not been moved or deleted.
    """
    import fcntl  # late, so that Windows can import this module

    path = directory / LOCK_FILE
    with open(path, "ab", opener=lambda name, flags: os.open(name, flags | os.O_NOFOLLOW, 0o600)) as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise LocalError(already_running(directory)) from None
        with suppress(OSError):  # a cluster also starts on a full disk
            if os.fstat(file.fileno()).st_nlink == 1:
                file.truncate(0)
                os.write(file.fileno(), f"{os.getpid()} {process_started(os.getpid())}".encode())

        def is_in_place() -> bool:
            try:
                return os.path.samestat(path.stat(), os.fstat(file.fileno()))
            except OSError as error:
                return not isinstance(error, FileNotFoundError | NotADirectoryError)

        yield is_in_place


def lock_holder(directory: Path) -> NodeState | None:
    """Return the supervisor that holds the lock of `directory`, if a trusted lock file names a running process."""
    path = directory / LOCK_FILE
    with suppress(OSError, ValueError):
        pid, _, started = path.read_text().partition(" ")
        holder = NodeState("the supervisor", address="", pid=int(pid), started=started, state="", log="")
        is_shared = path.is_symlink() or path.stat().st_nlink > 1  # as after `cp -al`, with another directory
        if is_supervised(directory) and not is_shared and not files.foreign_owner(path) and holder.is_alive:
            return holder
    return None


def check_child(name: str, known: list[str]) -> None:
    """Raise LocalError unless `name` is among the `known` names of a cluster's processes."""
    if name not in known:
        raise LocalError(f'unknown node "{name}"; the nodes are {", ".join(known)}')


def down_command(directory: Path) -> str:
    """Return the command that stops the cluster in `directory`, for a message."""
    return shell.command("down", "--data-dir", directory)


def is_supervised(directory: Path) -> bool:
    """Return whether a supervisor currently holds the lock of `directory`."""
    import fcntl

    try:
        with (directory / LOCK_FILE).open("r") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except OSError:
        return False
    return False


def already_running(directory: Path) -> str:
    """Return the error message for starting a second supervisor in `directory`."""
    state = load(directory)
    pid = f" (pid {state.pid})" if state else ""
    return f"a cluster is already running in {directory}{pid}; stop it with {down_command(directory)}"


def check_not_running(directory: Path) -> None:
    """Raise LocalError if a cluster is running in `directory`, even if only orphaned nodes are left."""
    if not directory.is_dir():
        return
    if is_supervised(directory):
        raise LocalError(already_running(directory))
    state = load(directory)
    orphans = state.orphans() if state else ()
    if orphans:
        names = ", ".join(f"{node.id} (pid {node.pid})" for node in orphans)
        raise LocalError(
            f"processes of an earlier `kvnode up` are still running in {directory} without a supervisor: {names}; "
            f"stop them with {down_command(directory)}"
        )


def load_trusted(directory: Path) -> State | None:
    """Return the state file in `directory`, or None, for a caller that will signal the processes it lists.

    Raises LocalError if another user owns the file, because its process ids cannot be trusted.
    """
    path = directory / STATE_FILE
    if path.exists() and (owner := files.foreign_owner(path)):
        raise LocalError(
            f"{path} belongs to {owner}, so its process ids are not trusted; run this command as that user"
        )
    return load(directory)


def running(directory: Path) -> State:
    """Return the state of the cluster running in `directory`. Raises LocalError if no supervisor is running there."""
    state = load_trusted(directory)
    if not is_supervised(directory):
        orphans = state.orphans() if state else ()
        if orphans:
            names = ", ".join(f"{node.id} (pid {node.pid})" for node in orphans)
            raise LocalError(
                f"the supervisor of {directory} has exited, but these processes are still running: {names};"
                f" stop them with {down_command(directory)}"
            )
        hint = parent_hint() if directory == DEFAULT_DATA_DIR.absolute() else ""
        raise LocalError(f"no cluster is running in {directory}; {hint or 'start one with ' + _up_command(directory)}")
    if state is None:
        raise LocalError(f"the supervisor of {directory} is still starting; try again in a moment")
    return state


def _up_command(directory: Path) -> str:
    """Return the command that starts a cluster in `directory`. With --data-dir, it would ignore an edited file."""
    return shell.command("up", *([] if directory == DEFAULT_DATA_DIR.absolute() else ["--data-dir", directory]))


def send_request(directory: str | os.PathLike[str], timeout_s: float, **request: Any) -> dict[str, Any]:
    """Send one control request to the supervisor of `directory`, and return its reply.

    Raises LocalError if the supervisor rejects the request or does not reply within `timeout_s`.
    """
    state = running(Path(directory))
    try:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(timeout_s)
            connection.connect(state.socket)
            connection.sendall(json.dumps(request).encode() + b"\n")
            line = connection.makefile("rb").readline()
            if not line:
                raise ConnectionError("the connection was closed")
            reply: dict[str, Any] = json.loads(line)
    except (OSError, ValueError) as error:
        raise LocalError(
            f"the supervisor of {directory} (pid {state.pid}) is not responding on {state.socket}: {error}"
        ) from error
    if "error" in reply:
        raise LocalError(reply["error"])
    return reply


ask = send_request
"""An alias of `send_request`, which fault-injection scripts use (docs/reference/fault-injection.md)."""


def parse_children(reply: Mapping[str, Any]) -> list[NodeState]:
    """Return the nodes, and the gateway if there is one, from a supervisor reply."""
    return [NodeState(**child) for child in (*reply["nodes"], reply["gateway"]) if child]


def stop_orphans(nodes: tuple[NodeState, ...], timeout_s: float) -> list[str]:
    """Stop processes whose supervisor has died. Return a message for each one that had to be killed."""
    for node in nodes:
        _signal(node, signal.SIGTERM)
        _signal(node, signal.SIGCONT)
    if wait_until_gone(nodes, timeout_s):
        return []
    survivors = [node for node in nodes if node.is_alive]
    for node in survivors:
        _signal(node, signal.SIGKILL)
    wait_until_gone(nodes, timeout_s)
    return [f"{node.id} (pid {node.pid}) did not stop in {timeout_s:g} s and was killed" for node in survivors]


def wait_until_gone(nodes: tuple[NodeState, ...], timeout_s: float) -> bool:
    """Wait for these processes to exit. Return False if any is still running after `timeout_s`."""
    deadline = runtime.monotonic_s() + timeout_s
    while any(node.is_alive for node in nodes):
        if runtime.monotonic_s() > deadline:
            return False
        time.sleep(POLL_S)
    return True


def _signal(node: NodeState, number: signal.Signals) -> None:
    if node.is_alive:
        try:
            os.kill(node.pid, number)
        except ProcessLookupError:
            pass


def tail(path: Path, lines: int, offset: int = 0) -> list[str]:
    """Return the last lines of a text file after byte `offset`, or an empty list if it cannot be read."""
    try:
        with path.open("rb") as file:
            file.seek(max(offset, file.seek(0, os.SEEK_END) - 65536))
            return file.read().decode("utf-8", "replace").splitlines()[-lines:]
    except OSError:
        return []
