"""The optional arguments that a step passes, which follow from the signature of its method."""

from __future__ import annotations

from functools import cache
from inspect import signature
from typing import Any, Final

import kvclient
from scripts.harness.search.script import Step, StoreType

BOUND: Final = 5000
"""It lies between the first values and all later ones, so a bound that is checked on an old value decides wrongly."""
MAX_AGE_S: Final = 2
EXTRAS: Final[dict[str, Any]] = {
    "concurrency": "first-write",
    "create": False,
    "beside": True,
    "max_age": MAX_AGE_S,
    "values": False,
    "raise_errors": True,
    **dict.fromkeys(("min", "max", "least"), BOUND),
    # The others must not change the result.
    **dict.fromkeys(("explain", "reverse", "internal", "everything"), True),
    "after": "0",
    "before": "z",
    "match": "*",
    "limit": 1,
    "default": 0,
    "total_timeout": 3,
    "lock_ttl": 3,
    "lease": None,  # the call takes a lock, and passes its lease
}
"""The parameters that `Step.also` can name, with the value that each then gets."""
_ONLY_ON_VALUES: Final = ("create", "min", "max", "least")


@cache
def parameters(method: str) -> tuple[str, ...]:
    """Return the public parameters of a method, in any type of store."""
    if method == "lock":
        return ()  # all calls take the same lock, with the same arguments
    signatures = [signature(getattr(kind, method)) for kind in (kvclient.Store, kvclient.MergingStore)]
    names = dict.fromkeys(name for each in signatures for name in each.parameters)
    return tuple(name for name in names if name not in ("self", "options"))


def extras(method: str, store_type: StoreType) -> list[str]:
    """Return the names in `EXTRAS` that suit a call."""
    unsuited = set() if store_type == "value" else set(_ONLY_ON_VALUES)
    if store_type != "siblings":
        unsuited.add("beside")
    if method != "incr":
        unsuited.add("create")  # a put takes it from `Step.expect`
    return [name for name in parameters(method) if name in EXTRAS and name not in unsuited]


def split_arguments(step: Step) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the keyword arguments of the store's handle, and those of the call."""
    options: dict[str, Any] = {
        "consistency": step.level,
        "w": step.w,
        "r": step.r,
        "timeout": step.timeout,
        "exactly_once": None if step.exactly_once else False,
    }
    accepted = parameters(step.name)
    own = {name: options.pop(name) for name in list(options) if name in accepted and not step.on_handle}
    if "ttl" in accepted:
        own["ttl"] = step.ttl
    if "raise_errors" in accepted:
        own["raise_errors"] = False  # each key then has an outcome of its own
    return options, own | {name: EXTRAS[name] for name in step.also}
