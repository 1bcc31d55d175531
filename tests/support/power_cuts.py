"""Test helper: the states in which a power cut can leave a directory tree, as POSIX allows them.

A sync of a file makes its content durable, and a sync of a directory makes its entries durable. Neither implies the
other. Only `files.sync` counts, so the code under test cannot rely on the syncs of a library such as RocksDB.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from pathlib import Path

Image = bytes | tuple[tuple[str, "Image"], ...]
"""The content of a file, or the sorted names and images of a directory's entries."""
_Contents = dict[int, bytes | dict[str, int]]
"""By inode number: the content of a file, or the inode numbers of a directory's entries."""


class Disk:
    """Tracks what is durable below `root`. Whatever is there at first counts as durable. Close it after use."""

    def __init__(self, root: Path) -> None:
        self.cuts: list[Image] = []
        """The images that a power cut just before one of the syncs could have left."""
        self._root = root
        self._descriptors: dict[int, int] = {}
        """Keeps each inode open, so that its number is not reused."""
        self._current: _Contents = {}
        self._top = self._read(root)
        self._durable = dict(self._current)

    def sync(self, descriptor: int) -> None:
        """Record the possible cuts, and then make a file or directory durable. This stands in for `files.sync`."""
        self.cuts += self.images()
        if (inode := os.fstat(descriptor).st_ino) in self._current:
            self._durable[inode] = self._current[inode]

    def images(self) -> Iterator[Image]:
        """Yield what a power cut could leave now.

        It keeps no unsynced change, all of them, those of all directories, or that of a single directory entry.
        """
        self._read(self._root)
        folders = {inode: entries for inode, entries in self._current.items() if isinstance(entries, dict)}
        for survivors in ({}, self._current, folders):
            yield self._image(self._top, self._durable | survivors)
        for inode, entries in folders.items():
            durable = self._durable.get(inode, {})
            for name in sorted({name for name, _ in entries.items() ^ durable.items()}):
                changed = {key: each for key, each in (durable | {name: entries.get(name)}).items() if each}
                yield self._image(self._top, self._durable | {inode: changed})

    def close(self) -> None:
        for descriptor in self._descriptors.values():
            os.close(descriptor)

    def _read(self, path: Path) -> int:
        """Update the current contents from `path` and below, and return its inode number."""
        found = path.stat()
        if found.st_ino not in self._descriptors:
            self._descriptors[found.st_ino] = os.open(path, os.O_RDONLY)
        if stat.S_ISDIR(found.st_mode):
            self._current[found.st_ino] = {entry.name: self._read(entry) for entry in path.iterdir()}
        else:
            self._current[found.st_ino] = path.read_bytes()
        return found.st_ino

    def _image(self, inode: int, contents: _Contents) -> Image:
        content = contents.get(inode, type(self._current[inode])())
        if isinstance(content, bytes):
            return content
        return tuple((name, self._image(each, contents)) for name, each in sorted(content.items()))


def below(image: Image, *names: str) -> Image:
    """Return the image of a subdirectory. A missing one counts as empty."""
    for name in names:
        image = dict(image).get(name, ())
    return image


def write_image(image: Image, path: Path) -> None:
    """Create the file or directory `path` from `image`."""
    if isinstance(image, bytes):
        path.write_bytes(image)
        return
    path.mkdir(mode=0o700, parents=True)
    for name, each in image:
        write_image(each, path / name)
