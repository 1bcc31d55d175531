"""The checkpoint file that lets an interrupted import or restore resume.

Every `step` lines, the checkpoint records that all earlier lines are done. After a crash, the lines since the last
checkpoint and those that were in flight are written again. After an orderly stop, the import resumes exactly where it
stopped. The file is locked while its import runs.
"""

from __future__ import annotations

import fcntl
import json
import os
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import IO, Any

from kvclient import ConfigError
from kvnode.util import files

FORMAT = 2
_FORMAT_OF_0_1 = 1
_FILE_BYTES_MAX = 1 << 20
_SECTOR_BYTES = 512
"""The size of a disk sector. Disks write a sector atomically, so a file that fits in one is safe to overwrite."""
STEP = 64


@dataclass(slots=True)
class Source:
    """The identity of an import: its input file and its destination. Only the same import may resume a checkpoint."""

    digest: str
    lines: int
    store: str
    """The destination store. A partial restore puts all of its options here, as JSON, so that they must match too."""
    consistency: str
    nodes: dict[str, int]
    """Ids of the reachable nodes, by name. A wiped cluster has new ids and counts as a different destination."""
    at: str = ""
    """For a restore from a continuous backup, the text of --at. A time such as "20m" moves while the restore waits."""
    point_ms: int = 0
    """The instant of the point that `at` selected in the first run, or 0 if the input is no continuous backup."""

    def is_same_cluster(self, nodes: dict[str, int]) -> bool:
        """Return whether the node ids `nodes` are those of the destination."""
        shared = self.nodes.keys() & nodes.keys()
        return bool(shared) and all(self.nodes[name] == nodes[name] for name in shared)

    def is_same(self, other: Source) -> bool:
        """Return whether `other` describes the same file, store, consistency level and cluster."""
        same_cluster = self.is_same_cluster(other.nodes)
        mine = (self.digest, self.lines, self.store, self.consistency)
        return same_cluster and mine == (other.digest, other.lines, other.store, other.consistency)


class Checkpoint:
    """The progress of one import, saved in a file so that the import can resume.

    With `path=None` nothing is saved. That suits input that cannot be read twice.
    """

    def __init__(self, path: Path | None, source: Source) -> None:
        self.path = path
        self.source = source
        self.done = 0
        """A line number. Every input line up to this one has been imported or skipped."""
        self.bad = 0
        """Number of input lines that were skipped as invalid, among those that the checkpoint covers."""
        self.has_expired_keys = False
        """True if the store may still have the key of an expired line. A resumed run does not check it again."""
        self.is_loaded = False
        """True if this checkpoint was loaded from the file of an interrupted run."""
        self.step = STEP
        """Number of lines between saves."""
        self._saved = 0
        self._locked_file: IO[bytes] | None = None  # the open file that holds the lock
        self._file_bytes = 0
        """The size of the checkpoint file if this object has written it, and otherwise 0."""

    def save_less_often(self, concurrency: int) -> None:
        """Lengthen `step` for a restore that writes `concurrency` lines at a time.

        It is harmless for a restore to repeat a line, and saving every `STEP` lines would take a tenth of its time.
        """
        self.step += 4 * concurrency

    def advance(self, done: int) -> None:
        """Record that all lines up to `done` are done, saving every `step` lines. Raises ConfigError."""
        self.done = done
        if done - self._saved >= self.step:
            self.save()

    def end(self, *, is_complete: bool) -> None:
        """Finish a run: delete the checkpoint if the import is complete, otherwise save it. Raises ConfigError."""
        if not is_complete:
            self.save()
        elif self.path is not None:
            self.path.unlink(missing_ok=True)
            self.close()

    def close(self) -> None:
        """Release the lock on the checkpoint file."""
        file = self._locked_file
        self._locked_file = None
        self._file_bytes = 0
        if file is not None:
            file.close()

    def save(self) -> None:
        """Update the checkpoint file atomically. Raises ConfigError if it cannot be written.

        If the file is small and its size stays the same, it is overwritten in place. That saves time, because replacing
        a file takes as long as importing several lines.
        """
        self._saved = self.done
        if self.path is None:
            return
        fields = {"format": FORMAT, "source": asdict(self.source), "done": self.done, "bad": self.bad}
        if self.has_expired_keys:
            fields["has_expired_keys"] = True
        data = json.dumps(fields).encode() + b"\n"
        file = self._locked_file
        try:
            if file is not None and len(data) == self._file_bytes <= _SECTOR_BYTES and os.fstat(file.fileno()).st_nlink:
                os.pwrite(file.fileno(), data, 0)
                return
            draft = self.path.with_name(self.path.name + ".new")
            file = _locked(draft, create=True)
            file.truncate(0)
            file.write(data)
            file.flush()
            draft.replace(self.path)
        except OSError as error:
            raise ConfigError(
                f"cannot save progress to {self.path}: {error.strerror}; choose another file with --progress"
            ) from error
        self.close()
        self._locked_file = file
        self._file_bytes = len(data)


def _locked(path: Path, *, create: bool = False) -> IO[bytes]:
    """Open a file and lock it until it is closed. Raises OSError, or ConfigError if another import holds the lock."""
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
        file.close()  # the file was replaced before it was locked; retry


def load(path: Path) -> Checkpoint | None:
    """Lock and load the checkpoint at `path`. Return None if the file does not exist. Raises ConfigError."""
    try:
        file = _locked(path)
        fields: dict[str, Any] = json.loads(file.read(_FILE_BYTES_MAX).decode())
        if fields["format"] == FORMAT:
            checkpoint = Checkpoint(path, Source(**fields["source"]))
            checkpoint.done, checkpoint.bad = int(fields["done"]), int(fields["bad"])
            checkpoint.has_expired_keys = bool(fields.get("has_expired_keys"))
        elif fields["format"] == _FORMAT_OF_0_1:
            # Release 0.1 also left this file after a complete import. It matches no source, so the import starts over.
            checkpoint = Checkpoint(path, Source(digest="", lines=0, store="", consistency="", nodes={}))
        else:
            raise ConfigError(
                f"{path} has format {fields['format']!s:.20}, but this version uses format {FORMAT}; remove it to"
                " start over"
            )
        checkpoint._locked_file = file
        checkpoint.is_loaded = True
    except FileNotFoundError:
        return None
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}; choose another file with --progress") from error
    except ConfigError:
        raise
    except (ValueError, KeyError, TypeError, OverflowError, RecursionError) as error:
        raise ConfigError(
            f"{path} is not a valid progress file; remove it or choose another with --progress"
        ) from error
    return checkpoint
