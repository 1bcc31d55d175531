"""Suggestions that several commands print: how to start a cluster, and which store a mistyped name may mean."""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvclient import KvError
from kvclient.internal import closest
from kvnode.tools.admin import output

if TYPE_CHECKING:
    from kvclient import Kv

LIST_STORES_TIMEOUT_S = 1.0
"""Timeout for the advisory listing of stores. The command continues without the list after this time."""
START_HINT = "start a local cluster with `kvnode up --detach`"


async def warn_if_unknown_store(kv: Kv, store: str, *, writes: bool = False) -> bool:
    """Warn if a store is neither configured nor has keys, and suggest a similar name. Return whether it warned.

    `writes` means that the command is about to create the store by writing to it.
    """
    if kv.store(store).is_configured:
        return False
    try:
        known = await kv.stores(timeout=LIST_STORES_TIMEOUT_S)
    except KvError:  # the warning is advisory and must not fail the command
        return False
    if store in known:
        return False
    if closest(store, (name for name in known if kv.store(name).is_configured)):
        return True  # the client has logged a warning
    near = closest(store, known)
    what = f"creating new store {store!r}" if writes else f"store {store!r} does not exist"
    meant = f"did you mean {near!r}?" if near else "list the stores with `kvnode stores`"
    output.notice(f"{what}{'' if writes and not near else f'; {meant}'}")
    return True
