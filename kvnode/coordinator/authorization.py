"""What a client's request wants, whether its user may have that, and what is noted of it (S6, S12).

Decides: for what each kind of request needs a permission.  Leaves to others: what a user's rules say (`core.access`).

It is asked once, where a request arrives from a client; the node that a request is forwarded to does not ask again.
"""

from __future__ import annotations

from typing import Any, Final

from kvclient.wire import messages as m
from kvclient.wire.integers import INTEGER_MIN, operand_pack
from kvclient.wire.values import KEY_BYTES_MAX, STORE_BYTES_MAX
from kvnode.cluster.peers import ClientLink
from kvnode.coordinator.validation import BadField, parts_of, steps_in
from kvnode.core.acl import ADMIN, COUNT, READ, WRITE, User
from kvnode.security.audit import Audit

_WANTED: Final[dict[type[m.Message], str]] = {
    m.Get: READ,
    m.SessionGet: READ,
    m.Watch: READ,
    m.Explain: READ,
    m.Mutate: WRITE,
    m.Write: WRITE,
    m.GetTimestamp: WRITE,
    m.Merge: WRITE,
}
"""What is not here is for those who may do everything."""
_OF_ONE_KEY: Final = (m.PUT, m.DELETE, m.TRANSACT, m.ADD, m.REMOVE)
_NAME_BYTES_MAX: Final = STORE_BYTES_MAX + 1 + KEY_BYTES_MAX
"""A longer one is refused, but only after it was noted."""
_NEXT_TOKEN: Final = operand_pack(1, INTEGER_MIN)
"""Who could add anything else, or let the counter expire, would make the tokens of others' locks repeat (R81)."""


class Authorizer:
    """Asked of each request of a user."""

    def __init__(self, audit: Audit) -> None:
        self._audit = audit

    def refusal(self, link: ClientLink, user: User, message: Any) -> str:
        """Return why a user may not ask this, or ""."""
        needs = _needs(message)
        for wanted, name in needs:
            if why_not := refusal(user, wanted, name):
                self._audit.refuse("denied", link, why_not)
                return why_not
        for wanted, name in needs:
            self._note(link, wanted, name, message)
        return ""

    def _note(self, link: ClientLink, wanted: str, name: bytes, message: Any) -> None:
        if isinstance(message, m.AntiEntropyRequest):
            self._audit.note("repair", link, store=message.store)
        elif isinstance(message, m.ChangeMembership) and not message.options & m.CHANGE_DRY_RUN:
            self._audit.note("change", link, what=message.what, of=message.node)
        elif self._audit.logs_writes and wanted in (WRITE, COUNT):
            store, _, key = name[:_NAME_BYTES_MAX].decode("utf-8", "replace").partition("\0")
            self._audit.note("write", link, store=store, key=key)


def _needs(message: Any) -> list[tuple[str, bytes]]:
    """Return what a request wants, and of which names, or of all that begin so; nothing: everybody may ask that."""
    match message:
        case m.Status() | m.ChangeMembership(what="") | m.AntiEntropyRequest(begin=0):
            return []
        case m.Scan():  # of no store: the names of all, which is for whoever may read all
            return [(READ, f"{message.store}\0{message.prefix}".encode() if message.store else b"")]
        case m.Mutate(action=m.ADD, ttl_ms=0) if message.content == _NEXT_TOKEN:
            return [(COUNT, message.name)]
        case m.Mutate(action=m.ATOMIC):
            return _of_each_key(message)
        case m.Mutate() if message.action not in _OF_ONE_KEY:  # it may name others in its content
            return [(ADMIN, b"")]
    wanted = _WANTED.get(type(message), ADMIN)
    return [(wanted, b"" if wanted == ADMIN else message.name)]


def _of_each_key(mutate: m.Mutate) -> list[tuple[str, bytes]]:
    """Return what a transaction over several keys needs: to write each, or to read one that it only checks.

    Of one that is malformed nothing can be said, and only an admin is told what is wrong with it.
    """
    try:
        return [
            (READ if all(action == m.KEEP for action, *_ in steps_in(packed)) else WRITE, name)
            for name, _, packed in parts_of(mutate)[1]
        ]
    except BadField:
        return [(ADMIN, b"")]


def refusal(user: User, wanted: str, name: bytes) -> str:
    """Return why a user may not do something with a name, or with all that begin so; "" if he may."""
    if user.is_allowed(wanted, name):
        return ""
    if not name:
        return f'user "{user.name}" may not do this: it takes a rule with do = "admin"'
    store, _, key = name.decode("utf-8", "replace").partition("\0")
    keys = f'"{key:.80}" of' if key else "all of"
    return f'user "{user.name}" may not {"read" if wanted == READ else "write"} {keys} store "{store:.80}"'
