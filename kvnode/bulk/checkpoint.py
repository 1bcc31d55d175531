"""How far an import has come: a small file that lets it be interrupted and go on.

Decides: which import a journal belongs to.  Leaves to others: the writes themselves (`transfer`).

It notes after every `step` lines that all before are done.  Whoever goes on after a crash writes those once more, and
what was under way; an import that ended by itself goes on where it was.  A journal is locked for as long as its import
runs.
"""

from __future__ import annotations

import fcntl
import json
import os
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import IO, Any

from kvclient.errors import ConfigError
from kvnode.util import files

FORMAT = 2
STEP = 64


@dataclass(slots=True)
class Source:
    """What is imported and whereto: a journal serves one of these and no other."""

    digest: str
    lines: int
    store: str
    consistency: str
    nodes: dict[str, int]
    """The identities of the cluster's nodes, as far as they could be asked: an emptied cluster is another one."""

    def is_same(self, other: Source) -> bool:
        """Return whether `other` is this file going to this store of this cluster."""
        shared = self.nodes.keys() & other.nodes.keys()
        same_cluster = bool(shared) and all(self.nodes[name] == other.nodes[name] for name in shared)
        mine = (self.digest, self.lines, self.store, self.consistency)
        return same_cluster and mine == (other.digest, other.lines, other.store, other.consistency)


class Checkpoint:
    """The progress of one import.  Without a path it is kept nowhere: what cannot be read twice cannot be resumed."""

    def __init__(self, path: Path | None, source: Source) -> None:
        self.path = path
        self.source = source
        self.done = 0
        """All lines up to this one are done."""
        self.bad = 0
        """So many of them were left out."""
        self.step = STEP
        """After so many lines it is put on disk."""
        self._saved = 0
        self._locked_file: IO[bytes] | None = None  # the locked file

    def advance(self, done: int) -> None:
        """Note that all lines up to this one are done.  Raises ConfigError."""
        self.done = done
        if done - self._saved >= self.step:
            self.save()

    def end(self, *, is_complete: bool) -> None:
        """Put the journal on disk at the end of a run, or remove it if there is nothing to go on with.  Raises
        ConfigError."""
        if not is_complete:
            self.save()
        elif self.path is not None:
            self.path.unlink(missing_ok=True)
            self.close()

    def close(self) -> None:
        """Let another import have the file."""
        file, self._locked_file = self._locked_file, None
        if file is not None:
            file.close()

    def save(self) -> None:
        """Put the journal on disk.  Raises ConfigError if it cannot be written."""
        self._saved = self.done
        if self.path is None:
            return
        fields = {"format": FORMAT, "source": asdict(self.source), "done": self.done, "bad": self.bad}
        try:
            draft = self.path.with_name(self.path.name + ".new")
            file = _locked(draft, create=True)
            file.truncate(0)
            file.write(json.dumps(fields, indent=1).encode() + b"\n")
            file.flush()
            draft.replace(self.path)
        except OSError as error:
            raise ConfigError(
                f"cannot save progress to {self.path}: {error.strerror}; choose another file with --progress"
            ) from error
        self.close()
        self._locked_file = file


def _locked(path: Path, *, create: bool = False) -> IO[bytes]:
    """Open a file that no other import has locked, and lock it until it is closed.  Raises OSError or ConfigError."""
    while True:
        file = files.open_own(path) if create else files.open_found(path)
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if os.path.samestat(os.fstat(file.fileno()), path.stat()):
                return file
        except BlockingIOError as error:
            file.close()
            raise ConfigError(
                f"another import is using the progress file {path}; wait for it or choose another file with --progress"
            ) from error
        except FileNotFoundError:
            pass
        file.close()  # it was replaced before we had the lock


def load(path: Path) -> Checkpoint | None:
    """Return the journal in `path`, locked; None if there is no such file.  Raises ConfigError."""
    try:
        file = _locked(path)
        fields: dict[str, Any] = json.loads(file.read().decode())
        if fields["format"] != FORMAT:
            raise ConfigError(
                f"{path} has format {fields['format']}, but this version uses format {FORMAT}; remove it to start over"
            )
        checkpoint = Checkpoint(path, Source(**fields["source"]))
        checkpoint.done, checkpoint.bad = int(fields["done"]), int(fields["bad"])
        checkpoint._locked_file = file
    except FileNotFoundError:
        return None
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}; choose another file with --progress") from error
    except ConfigError:
        raise
    except (ValueError, KeyError, TypeError) as error:
        raise ConfigError(
            f"{path} is not a valid progress file; remove it or choose another with --progress"
        ) from error
    return checkpoint
