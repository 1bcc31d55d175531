"""The forms of each call that the enumeration combines. docs/development/testing.md says which count as equivalent."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import Any, Final

from msgspec.structs import replace

from kvclient import Consistency, call_kinds
from scripts.harness.search.arguments import extras, parameters
from scripts.harness.search.calls import CALLS, KEEPS_TTL, LISTINGS
from scripts.harness.search.cluster import FIRST_VALUES
from scripts.harness.search.script import Step, StoreType

LEVELS: Final[tuple[Consistency | None, ...]] = (None, "quorum", "strong", "session")
EARLIER, FIRST, SECOND, THIRD = 20, 100, 300, 900
"""The values of the writes. No sum of some of them equals a sum with one of them twice."""
_COMPOSED: Final = ("put_many", "delete_many", "delete_prefix", "pop", "atomically", "keep_alive", "lock")
"""The writes that leave the same rows as a put, a delete or a transaction."""
_BASIC_PARTS: Final = ((), ("put", "put"), ("check", "put"))
"""A transaction on one key is a strong write, and a condition that held leaves no trace in the rows."""


def is_write(step: Step) -> bool:
    """Return whether the call may change a key."""
    return call_kinds.CALLS[step.name].writes


def needs_absent_key(step: Step) -> bool:
    """Return whether the call writes only if its key is absent."""
    return step.expect == 0 or step.name == "get_or_compute"


def first_call(form: Step, node: str, **fields: Any) -> Step:
    """Return the first call of a scenario. It changes the TTL if it can, so that a stale expiry shows too."""
    ttl = 2000 if "ttl" in CALLS[form.name].fields else None
    value = FIRST_VALUES["a"] if form.name == "remove" else FIRST
    return replace(form, **{"by": f"only-{node}", "value": value, "ttl": ttl, **fields})


def second_call(form: Step, node: str, **fields: Any) -> Step:
    """Return a later call. Its condition expects the start state, and it removes what the first call added."""
    expect = FIRST_VALUES["a"] if len(form.parts) > 1 else form.expect
    by = f"zone-{node}" if form.name in LISTINGS else f"only-{node}"
    value = FIRST if form.name == "remove" else SECOND
    return replace(form, **{"by": by, "value": value, "expect": expect, **fields})


@cache
def all_calls(store_type: StoreType) -> list[Step]:
    """Return each call at each level that affects it, and with each kind of condition."""
    return [form for name, kind in CALLS.items() if store_type in kind.types for form in _forms(name, store_type)]


def all_writes(store_type: StoreType) -> list[Step]:
    """Return the writes among `all_calls`."""
    return list(filter(is_write, all_calls(store_type)))


@cache
def later_calls(store_type: StoreType) -> list[Step]:
    """Return the calls that send different requests."""
    return [form for form in all_calls(store_type) if not _is_alias(form, store_type)]


def basic_writes(store_type: StoreType) -> list[Step]:
    """Return the writes that leave different rows."""
    composed = _COMPOSED if store_type == "siblings" else (*_COMPOSED, "update")
    writes = filter(is_write, later_calls(store_type))
    return [form for form in writes if form.name not in composed and form.parts in _BASIC_PARTS]


def _is_alias(form: Step, store_type: StoreType) -> bool:
    if form.name == "incr" or (form.name in LISTINGS and form.level == "session"):
        return True  # an add, or a strong listing
    if store_type == "counter" and form.name in ("put", "delete"):
        return form.level != "strong" and form.expect is None  # these are strong at every level
    return store_type != "value" and form.name in ("put_many", "delete_many")  # loops of single calls


def _forms(name: str, store_type: StoreType) -> Iterator[Step]:
    step = Step(name, "a,b" if CALLS[name].keys == 2 else "a")
    if name == "transact":
        yield replace(step, parts=("put", "put"))
        yield replace(step, parts=("swap", "take"))
        yield replace(step, parts=("check", "put"))
        yield replace(step, on="a,b,c", parts=("put", "put", "swap"))  # one secondary can be ready, and another fail
        yield replace(step, on="a", parts=("swap",), expect=0)
        yield replace(step, on="a", parts=("add" if store_type == "value" else "put",))
        return
    merges = store_type != "value" and (name == "add" or (name, store_type) == ("update", "siblings"))
    if call_kinds.CALLS[name].quorum is call_kinds.Quorum.STRONG and not merges:
        yield step
        return
    levels = [level for level in LEVELS if level != "session" or not is_write(step)]  # a session's writes are strong
    yield from (replace(step, level=level) for level in levels)
    if name in ("put", "delete"):
        yield replace(step, expect=FIRST_VALUES["a"])
    if name == "put":
        yield replace(step, expect=0)
    if "beside" in extras(name, store_type):
        yield from (replace(step, level=level, also=("beside",)) for level in levels)


def with_each_argument(form: Step, store_type: StoreType) -> Iterator[Step]:
    """Yield the call with each further argument that it takes, one at a time."""
    accepted = {*parameters(form.name), *CALLS[form.name].fields}
    choices: list[tuple[str, dict[str, Any]]] = [
        ("w", {"w": 3}),
        ("r", {"r": 3}),
        ("ttl", {"ttl": 500}),
        ("timeout", {"timeout": 2.0}),
        ("exactly_once", {"exactly_once": False}),
        ("complete", {"complete": True}),
        ("operation_id", {"id": "new"}),
        ("consistency", {"on_handle": True}),
        ("w", {"w": "any"}),
        ("items", {"expect": 0}),
    ]
    yield from (replace(form, **fields) for parameter, fields in choices if parameter in accepted)
    for name in extras(form.name, store_type):
        if name != "lease" or "add" not in form.parts:  # the lock is a second key, which `Add` does not allow
            yield replace(form, also=(*form.also, name))
    if store_type == "value" and form.name in KEEPS_TTL:
        yield replace(form, ttl="keep")
