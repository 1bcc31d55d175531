"""Management of the Unix socket file through which a sidecar discovers the component.

The file name determines the component type: `kvnode.sock` is `state.kvnode`. A stale socket left by a crashed component
is removed, but a socket with a listener, or any other kind of file, is not.

A sidecar lists the socket's folder once, at startup, and can hang on a socket that has no listener. The component
therefore binds its socket at a private path. It links the socket to the public path once the server is running, and
removes that link before the server stops.

The private path has a second benefit. The gRPC library deletes the path that it bound when it stops, and the public
path may by then belong to a new component process.
"""

from __future__ import annotations

import os
import socket
import stat
import tempfile
from collections.abc import Mapping
from pathlib import Path

from kvclient import ConfigError

FOLDER_NAME = "DAPR_COMPONENTS_SOCKETS_FOLDER"
DEFAULT_FOLDER = Path("/tmp/dapr-components-sockets")
FILE_NAME = "kvnode.sock"
PATH_BYTES_MAX = 104
"""Maximum length of the socket's path.

Linux allows 107 bytes. The limit is lower because the socket is first bound at a temporary path, which can be 3 bytes
longer.
"""
PROBE_S = 5.0

Identity = tuple[int, int]


def default_path(environment: Mapping[str, str]) -> Path:
    """Return the default socket path, in the folder that `DAPR_COMPONENTS_SOCKETS_FOLDER` names or else in Dapr's
    default.
    """
    return Path(environment.get(FOLDER_NAME) or DEFAULT_FOLDER) / FILE_NAME


def prepare_path(path: Path) -> None:
    """Create the folder of `path` and remove a stale socket there. Raises ConfigError if the path cannot be used."""
    if len(os.fsencode(path)) > PATH_BYTES_MAX:
        raise ConfigError(f"the socket's path must have at most {PATH_BYTES_MAX} bytes: {path}")
    try:
        _make_folder(path.parent)
        kind = path.lstat().st_mode
    except FileNotFoundError:
        return
    except OSError as error:
        raise ConfigError(f"cannot create the socket {path}: {error.strerror}") from error
    if not stat.S_ISSOCK(kind):
        raise ConfigError(f"{path} exists and is not a socket: remove it or choose another path")
    if _has_listener(path):
        raise ConfigError(f"another process is listening on {path}: stop it or choose another path")
    path.unlink(missing_ok=True)


def _make_folder(folder: Path) -> None:
    """Create a folder that a sidecar running as another user can list. An existing folder keeps its permissions."""
    try:
        folder.mkdir(parents=True)
    except FileExistsError:
        return
    folder.chmod(0o755)


def make_private_path(path: Path) -> Path:
    """Return a temporary socket path in a new owner-only directory next to `path`. Raises ConfigError."""
    try:
        return Path(tempfile.mkdtemp(prefix=".k", dir=path.parent)) / "s"
    except OSError as error:
        raise ConfigError(f"cannot create the socket {path}: {error.strerror}") from error


def publish(private: Path, path: Path, mode: int) -> Identity:
    """Make the socket bound at the temporary path `private` available at `path`, with permissions `mode`.

    Return its device and inode numbers. Raises ConfigError if `path` exists.
    """
    private.chmod(mode)
    identity = _identity(private)
    try:
        os.link(private, path)
    except FileExistsError as error:
        raise ConfigError(f"another process has just created {path}: stop it or choose another path") from error
    except OSError:  # The file system does not support hard links to sockets.
        private.rename(path)
    return identity


def remove_private_path(private: Path) -> None:
    """Remove the temporary socket path and its directory."""
    private.unlink(missing_ok=True)
    private.parent.rmdir()


def remove(path: Path, identity: Identity) -> None:
    """Unlink the socket at `path`, unless another process has replaced it with its own."""
    try:
        if _identity(path) == identity:
            path.unlink()
    except FileNotFoundError:
        return


def _identity(path: Path) -> Identity:
    """Return the device and inode numbers, which distinguish this socket from a later one at the same path."""
    info = path.lstat()
    return info.st_dev, info.st_ino


def _has_listener(path: Path) -> bool:
    """Return whether a process listens on the socket. A socket that cannot be probed is assumed to be in use."""
    with socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(PROBE_S)
        try:
            probe.connect(os.fspath(path))
        except ConnectionRefusedError, FileNotFoundError:
            return False
        except OSError:
            return True
        return True
