"""Suggestions that several commands print: how to start a cluster, and which store a mistyped name may mean."""

from __future__ import annotations

import difflib
from typing import TYPE_CHECKING

from kvclient.errors import KvError
from kvnode.admin import output

if TYPE_CHECKING:
    from kvclient import Kv

LIST_STORES_TIMEOUT_S = 1.0
"""How long a command looks which stores there are, before it goes on without."""
START_HINT = "start a local cluster with `kvnode up --detach`"


async def warn_if_unknown_store(kv: Kv, store: str, *, writes: bool = False) -> bool:
    """Say that no store of this name holds a key, and which one may be meant; return whether it is so.

    `writes`: it will hold one now.
    """
    if kv.store(store).is_configured:
        return False
    try:
        known = await kv.stores(timeout=LIST_STORES_TIMEOUT_S)
    except KvError:  # this is advice, and must not stand in the way
        return False
    if store in known:
        return False
    near = difflib.get_close_matches(store, known, 1)
    what = f"creating new store {store!r}" if writes else f"store {store!r} does not exist"
    meant = f"did you mean {near[0]!r}?" if near else "list the stores with `kvnode stores`"
    output.notice(f"{what}{'' if writes and not near else f'; {meant}'}")
    return True
