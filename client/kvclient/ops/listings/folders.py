"""Lists one level of keys, as S3 does with a delimiter: all keys of a folder appear as one entry.

This is a skip scan. It reads a page of keys, and if the page ends within a folder, the next page starts behind that
folder. A folder therefore costs about one page, however many keys it has. Only keys that a scan returns reveal a
folder, so one whose keys have all expired or been deleted is not listed.
"""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator, Callable
from typing import Final, NamedTuple

from kvclient.errors import InvalidRequest
from kvclient.ops.listings.scan import Listing
from kvclient.options import check_prefix
from kvclient.wire.values import KEY_BYTES_MAX

PAGE_KEYS_MIN: Final = 32
PAGE_KEYS_MAX: Final = 1000
_LAST: Final = "\U0010ffff"

FolderOf = Callable[[str], str]
"""A function that returns the folder of a key, which is one of its prefixes, or "" if it is in no folder."""


class Entry(NamedTuple):
    """A key or a folder, as listed by `Store.ls`.

    Attributes:
        key: The whole key. For a folder, the prefix of its keys up to and including the separator.
        is_folder: Whether the entry is a folder.
    """

    key: str
    is_folder: bool


def split_at(prefix: str, *separators: str) -> FolderOf:
    """Return the function that ends a key's folder at the first of `separators` after `prefix`.

    Raises InvalidRequest if `prefix` or a separator is invalid.
    """
    check_prefix("a prefix", prefix)
    for separator in separators:
        check_prefix("separator", separator)
        if not separator:
            raise InvalidRequest('separator must not be empty; pass the text that ends a folder\'s name, such as "/"')
    search = re.compile("|".join(map(re.escape, separators))).search

    def folder_of(key: str) -> str:
        end = search(key, len(prefix)) if key.startswith(prefix) else None
        return key[: end.end()] if end else ""

    return folder_of


async def entries(
    listing: Listing,
    folder_of: FolderOf,
    *,
    after: str = "",
    before: str = "",
    reverse: bool = False,
    limit: int | None = None,
    page_keys: int = PAGE_KEYS_MIN,
) -> AsyncGenerator[Entry]:
    """Yield at most `limit` keys and folders of `listing`. The first page has `page_keys` keys.

    A folder that contains `after` is left out, so the last entry of one call can be the `after` of the next.
    """
    left_out = folder_of(after)
    after = _behind(left_out, after)
    folder = ""
    count = 0
    while count != limit:
        scanned = 0
        count_before = count
        key = ""
        async for item in listing.items(after, before, reverse=reverse, limit=page_keys):
            scanned = scanned + 1
            key = item.key
            if folder and key.startswith(folder):
                continue
            folder = folder_of(key)
            if not folder or folder != left_out:
                yield Entry(folder or key, bool(folder))
                count += 1
                if count == limit:
                    return
        if scanned < page_keys:
            return
        if reverse:
            before = folder or key
        else:
            after = _behind(folder, key)
        # Long pages save round trips among plain keys and small folders, but are wasted on a large folder.
        page_keys = page_keys * 2 if count - count_before > 1 else page_keys // 2
        page_keys = min(max(page_keys, PAGE_KEYS_MIN), PAGE_KEYS_MAX)


def _behind(folder: str, key: str) -> str:
    """Return a scan position at or after `key` that skips practically all other keys of its `folder`, if it has one.

    The caller passes over the rest: keys that continue with the last character of Unicode, or all keys of a folder
    whose name is too long to be extended.
    """
    end = folder + _LAST
    return max(key, end) if folder and len(end.encode()) <= KEY_BYTES_MAX else key
