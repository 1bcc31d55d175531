"""Authorization: determine the permissions that a client request needs, check them, and write the audit log (S6, S12).

`core.acl` evaluates the user's rules. A request is authorized once, at the node that receives it from the client; the
target of a forwarded request does not check it again. Only a long poll is checked a second time, when it ends.
"""

from __future__ import annotations

from typing import Any, Final, cast

from kvclient.wire import codes
from kvclient.wire.integers import INTEGER_MIN, operand_pack
from kvclient.wire.values import KEY_BYTES_MAX, STORE_BYTES_MAX
from kvnode.core.acl import ADMIN, BACKUP, COUNT, READ, WRITE, User
from kvnode.server import messages as m
from kvnode.server.cluster.peers import ClientLink
from kvnode.server.coordinator.request import Request
from kvnode.server.coordinator.validation import BadField, parse_steps, parse_transaction
from kvnode.server.security.audit import Audit

_PERMISSIONS: Final[dict[type[m.Message], str]] = {
    m.Get: READ,
    m.SessionGet: READ,
    m.Watch: READ,
    m.WatchPrefix: READ,
    m.ReadVersions: READ,
    m.Explain: READ,
    m.Mutate: WRITE,
    m.Write: WRITE,
    m.GetTimestamp: WRITE,
    m.GetQuorumTimestamp: WRITE,
    m.Merge: WRITE,
}
"""The permission needed for each request type. Other types need ADMIN."""
_OPERATIONS: Final = {
    m.PUT: "put",
    m.PUT_KEEP_TTL: "put",
    m.PUT_BESIDE: "put",
    m.DELETE: "delete",
    m.ADD: "add",
    m.REMOVE: "remove",
    m.TOUCH: "touch",
    m.TRANSACT: "transaction",
    m.ATOMIC: "transaction",
}
"""The known actions of a write, with their names in the audit log."""
_NAME_BYTES_MAX: Final = STORE_BYTES_MAX + 1 + KEY_BYTES_MAX
"""Maximum length of a store name plus key in the audit log; longer ones are truncated.

A request with a longer key is invalid, but it is logged before it is validated.
"""
_NEXT_TOKEN: Final = operand_pack(1, INTEGER_MIN)
"""The encoded operand of an ADD request that increments a counter by 1.

The COUNT permission allows only this change to the counter that issues fencing tokens. Any other amount, or a TTL on
the counter, could make the fencing tokens of other users' locks repeat (R81).
"""


class Authorizer:
    """Checks each client request against the user's access rules, and records it in the audit log."""

    def __init__(self, audit: Audit) -> None:
        self._audit = audit

    def refusal(self, link: ClientLink, user: User, message: Any) -> str:
        """Return the reason why `user` may not make this request, or "" if it is allowed."""
        needs = _needs(message)
        for permission, name in needs:
            if denial := refusal(user, permission, name):
                self._audit.refuse(codes.DENIED, link, denial)
                return denial
        for permission, name in needs:
            self._note(link, permission, name, message)
        return ""

    def _note(self, link: ClientLink, permission: str, name: bytes, message: Any) -> None:
        if isinstance(message, m.AntiEntropyRequest):
            self._audit.note("repair", link, store=message.store)
        elif isinstance(message, m.TakeSnapshot):
            self._audit.note("snapshot", link)
        elif isinstance(message, m.KeepSnapshot) and message.keep == m.BACKUP_COMPLETE:
            self._audit.note("backup", link)
        elif isinstance(message, m.RecordRestore):
            self._audit.note("restore", link)
        elif isinstance(message, m.CompactionRequest):
            self._audit.note("compact", link)
        elif isinstance(message, m.ChangeMembership) and not message.options & m.CHANGE_DRY_RUN:
            self._audit.note("change", link, what=message.what, of=message.node)
        elif self._audit.logs_writes and permission in (WRITE, COUNT):
            store, _, key = name[:_NAME_BYTES_MAX].decode("utf-8", "replace").partition("\0")
            self._audit.note("write", link, store=store, key=key, operation=_operation(message))


def _operation(message: m.Mutate | m.Merge | m.Write | m.GetTimestamp) -> str:
    """Return the audit log's name for the kind of a write."""
    if isinstance(message, m.GetTimestamp):
        return "timestamp"
    if isinstance(message, m.Write):
        return "put" if message.content else "delete"
    return _OPERATIONS.get(message.action, "invalid")


def _needs(message: Any) -> list[tuple[str, bytes]]:
    """Return the permissions that a request needs, as pairs of (permission, store and key or key prefix).

    An empty list means that any user may make it.
    """
    match message:
        case m.Status() | m.ChangeMembership(what="") | m.AntiEntropyRequest(begin=0) | m.CompactionRequest(begin=0):
            return []
        case m.TakeSnapshot() | m.KeepSnapshot() | m.ReadSnapshot() | m.ListChanges() | m.LookUpRows():
            return [(BACKUP, b"")]
        case m.ListClients():  # the reply has only what the user may see
            return []
        case m.UsageRequest():  # without a store, the reply leaves out those that the user may not read
            return [(READ, f"{message.store}\0".encode())] if message.store else []
        case m.GetMany():
            return [(READ, name) for name in message.names]
        case m.Scan():  # a scan without a store lists all stores, which requires permission to read everything
            return [(READ, f"{message.store}\0{message.prefix}".encode() if message.store else b"")]
        case m.Mutate(action=m.ADD, ttl_ms=0) if message.content == _NEXT_TOKEN:
            return [(COUNT, message.name)]
        case m.Mutate(action=m.ATOMIC):
            return _transaction_needs(message)
        case m.Mutate() if message.action not in _OPERATIONS:  # an unknown action may name other keys in its content
            return [(ADMIN, b"")]
    permission = _PERMISSIONS.get(type(message), ADMIN)
    return [(permission, b"" if permission == ADMIN else message.name)]


def _transaction_needs(mutate: m.Mutate) -> list[tuple[str, bytes]]:
    """Return the permissions for a multi-key transaction: WRITE for each key, or READ for a key that it only checks.

    A malformed transaction needs ADMIN, so that only an admin receives the validation error.
    """
    try:
        return [
            (READ if all(action == m.KEEP for action, *_ in parse_steps(packed)) else WRITE, name)
            for name, _, packed in parse_transaction(mutate)[1]
        ]
    except BadField:
        return [(ADMIN, b"")]


def deny_if_revoked(request: Request, name: bytes) -> bool:
    """Deny a long poll whose user may no longer read `name`, and return whether it was denied (S7).

    A reload may have removed the rule while the poll waited, and the reply would then reveal a later write.
    """
    user = None if request.is_forwarded else cast(ClientLink, request.link).user
    denial = "" if user is None else refusal(user, READ, name)
    if denial:
        request.fail(codes.DENIED, denial)
    return bool(denial)


def refusal(user: User, permission: str, name: bytes) -> str:
    """Return the denial message if `user` lacks `permission` for `name`, and otherwise "".

    `name` is a store name, a zero byte, and a key or key prefix.
    """
    if user.is_allowed(permission, name):
        return ""
    if not name:
        other = ' or "backup"' if permission == BACKUP else ""
        return f'user "{user.name}" may not do this: it requires a rule with do = "admin"{other}'
    store, _, key = name.decode("utf-8", "replace").partition("\0")
    keys = f'"{key:.80}" of' if key else "all of"
    return f'user "{user.name}" may not {"read" if permission == READ else "write"} {keys} store "{store:.80}"'
