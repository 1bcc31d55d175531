"""Validate the fields of a client's write request, and convert them to the steps (`Edit`) of an operation.

`core.paxos.key_state` applies the steps.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Final, NamedTuple

from msgspec import DecodeError, Meta, msgpack

from kvclient.wire.client_messages import CHECK_ABSENT, CHECK_ETAG, CHECK_NONE, CHECK_PRESENT
from kvclient.wire.crdt import TYPES
from kvclient.wire.integers import BOUNDED_OPERAND_BYTES, OPERAND_BYTES, operand_most, operand_unpack
from kvclient.wire.values import NO_VERSION, TAG_JSON, TTL_MS_MAX, Version, content_tag, parse_etag
from kvnode.config import Limits
from kvnode.core.acl import LOCK_TOKENS
from kvnode.core.model.crdt import VECTOR_BYTES_MAX, CrdtOp, parse_op
from kvnode.core.model.edit import Edit
from kvnode.server import messages as m
from kvnode.server.cluster.view import Placement

STEPS_MAX: Final = 4096
"""Maximum number of steps in one operation, over all its keys.

It is high because Dapr deletes a workflow's whole history in one transaction.
"""
_CHECKS: Final = (CHECK_NONE, CHECK_ETAG, CHECK_ABSENT, CHECK_PRESENT, m.CHECK_STILL_ABSENT)

_Steps = Annotated[list[tuple[int, int, str, bytes, int]], Meta(max_length=STEPS_MAX)]
_Transaction = tuple[int, Annotated[list[tuple[bytes, int, bytes]], Meta(max_length=STEPS_MAX)]]
_decode_steps: Final[Callable[[bytes], _Steps]] = msgpack.Decoder(_Steps).decode
_decode_transaction: Final[Callable[[bytes], _Transaction]] = msgpack.Decoder(_Transaction).decode


class BadField(ValueError):
    """A request field is out of range. The message names the field, its value and the limit."""


class SkewedRequest(Exception):
    """A request's issue time is far ahead of this node's clock.

    Either this node's clock or the client's time source is wrong.
    """


class Edits:
    """Parses clients' write requests into `Edit` steps, and checks them against this node's limits."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._value_bytes_max: int = limits.value_bytes_max

    def parse(
        self,
        placement: Placement,
        name: bytes,
        action: int,
        check: int,
        etag: str,
        content: bytes,
        ttl_ms: int,
        issued_at_ms: int,
    ) -> tuple[Edit, ...]:
        """Validate the fields of a single-key write request (`Mutate`), and return the edits to apply.

        Raises BadField.
        """
        if action == m.TRANSACT:
            return self.parse_packed(placement, name, content, issued_at_ms)
        return protect_tokens(name, (self._parse_step(placement, action, check, etag, content, ttl_ms, issued_at_ms),))

    def parse_packed(self, placement: Placement, name: bytes, packed: bytes, issued_at_ms: int) -> tuple[Edit, ...]:
        """Parse `packed`, the content of a TRANSACT request, into the edits for the key `name`. Raises BadField."""
        steps = parse_steps(packed)
        if len(steps) > 1 and placement.is_crdt:
            raise BadField(f"store {placement.store.name!r} holds CRDTs, which allow only one step per key")
        return protect_tokens(name, tuple([
            self._parse_step(placement, action, check, etag, content, ttl_ms, issued_at_ms)
            for action, check, etag, content, ttl_ms in steps
        ]))  # fmt: skip

    def _parse_step(
        self, placement: Placement, action: int, check: int, etag: str, content: bytes, ttl_ms: int, issued_at_ms: int
    ) -> Edit:
        if check not in _CHECKS:
            raise BadField(f"unknown check {check}")
        version = _checked_version(check, etag)
        expires_at_ms = issued_at_ms + ttl_ms if ttl_ms else 0
        is_crdt = placement.is_crdt
        if is_crdt and (check in (CHECK_PRESENT, m.CHECK_STILL_ABSENT) or action in (m.TOUCH, m.PUT_KEEP_TTL)):
            raise BadField(f"store {placement.store.name!r} holds CRDTs, which do not support this operation")
        if action == m.KEEP:
            return Edit(check, version, content=b"", expires_at_ms=0, only_checks=True)
        if is_crdt:
            crdt_op = self.parse_crdt_op(placement, action, content, ttl_ms, expires_at_ms)
            return Edit(check, version, content=b"", expires_at_ms=0, crdt_op=crdt_op)
        if action not in (m.PUT, m.DELETE, m.ADD, m.TOUCH, m.PUT_KEEP_TTL):
            raise BadField(f"unknown action {action}")
        if not content and action in (m.PUT, m.PUT_KEEP_TTL):
            raise BadField("a put requires a value; use delete to remove a key")
        self.check_content(b"" if action == m.ADD else content, ttl_ms)
        if action == m.DELETE:
            return Edit(check, version, content=b"", expires_at_ms=0)
        if action == m.ADD:
            if len(content) not in (OPERAND_BYTES, BOUNDED_OPERAND_BYTES):
                sizes = f"{BOUNDED_OPERAND_BYTES} or {OPERAND_BYTES} bytes"
                raise BadField(f"add operand must be {sizes} long, got {len(content)}")
            amount, least = operand_unpack(content)
            return Edit(check, version, b"", expires_at_ms, amount, least, most=operand_most(content))
        if action == m.TOUCH:
            return Edit(check, version, b"", expires_at_ms, keeps_content=True)
        return Edit(check, version, content, expires_at_ms, keeps_expiry=action == m.PUT_KEEP_TTL)

    def parse_crdt_op(
        self, placement: Placement, action: int, content: bytes, ttl_ms: int, expires_at_ms: int, read: bytes = b""
    ) -> CrdtOp:
        """Parse and validate an operation on a CRDT. Raises BadField."""
        store = placement.store
        bytes_max = self._limits.merge_bytes_max
        self.check_content(content, ttl_ms)
        size_bytes = len(content) + max(0, len(read) - VECTOR_BYTES_MAX)
        if size_bytes > bytes_max:  # parsing an operand too large to store would block the event loop
            raise BadField(
                f"CRDT operation is too large: {size_bytes} bytes, limit {bytes_max}"
                " (merge_bytes_max); split the value across several keys"
            )
        try:
            return parse_op(TYPES[store.type], action, content, expires_at_ms, bytes_max, read)
        except (KeyError, ValueError) as error:
            raise BadField(f"invalid operation for store {store.name!r} of type {store.type!r}: {error}") from None

    def check_content(self, content: bytes, ttl_ms: int) -> None:
        """Raise BadField unless the value's size, its content tag and the TTL are valid."""
        if len(content) > self._value_bytes_max + 1:
            raise BadField(f"value is too large: {len(content) - 1} bytes, limit {self._limits.value_bytes_max}")
        if content_tag(content) > TAG_JSON:
            raise BadField(f"unknown content tag {content_tag(content)}; expected 0 (bytes) or 1 (JSON)")
        if not 0 <= ttl_ms <= TTL_MS_MAX:
            raise BadField(f"ttl must be 0 (never expires) to {TTL_MS_MAX} ms, got {ttl_ms} ms")


def check_operation_id(series: bytes, sequence: int, attempt: int, first_incomplete: int) -> None:
    """Raise BadField unless the fields of a `Mutate` form an operation id."""
    is_id = len(series) == 8 and sequence > 0 and sequence.bit_length() < 64
    if not is_id or not 0 <= first_incomplete <= sequence or attempt < 1:
        raise BadField(
            "malformed operation id: expected an 8-byte series, a positive sequence and attempt,"
            " and a first incomplete sequence that is not above the sequence"
        )


def is_token_counter(name: bytes) -> bool:
    """Return whether `name` (store, zero byte, key) is the counter that issues a store's fencing tokens (R81)."""
    return name.endswith(LOCK_TOKENS) and name.count(b"\0") == 1


def protect_tokens(name: bytes, steps: tuple[Edit, ...]) -> tuple[Edit, ...]:
    """Return `steps`, with `never_lowers` set on each if the key `name` is a fencing token counter.

    The flag keeps a write from lowering the counter, which would make tokens repeat (R81). CRDT steps ignore it.
    """
    if not is_token_counter(name):
        return steps
    return tuple([
        Edit(step.check, step.version, step.content, step.expires_at_ms, step.amount, step.least, step.crdt_op,
             step.only_checks, True, step.most, step.keeps_content, step.keeps_expiry)
        for step in steps
    ])  # fmt: skip


def parse_transaction(mutate: m.Mutate) -> _Transaction:
    """Parse a multi-key transaction (ATOMIC) into a tuple of its start time and a list of its keys. Raises BadField.

    The start time is that of the client's first attempt, in milliseconds. Each key is a tuple of (name, first
    incomplete sequence number, packed steps), and the transaction's primary key comes first. Authorization and
    execution both use this function, so they cannot interpret the content differently.
    """
    try:
        since_ms, parts = _decode_transaction(mutate.content)
    except DecodeError as error:
        raise BadField(
            f"malformed transaction, expected [since_ms, [[name, first_incomplete, steps], ...]]: {error}"
        ) from None
    names = [name for name, _, _ in parts]
    if len(names) < 2 or len(set(names)) < len(names) or names[0] != mutate.name:
        raise BadField("a multi-key transaction must list at least two distinct keys, with the primary first")
    return since_ms, parts


def parse_steps(packed: bytes) -> _Steps:
    """Unpack the steps for one key, each as [action, check, etag, content, ttl_ms]. Raises BadField."""
    try:
        steps = _decode_steps(packed)
    except (DecodeError, UnicodeDecodeError) as error:
        raise BadField(
            f"malformed transaction, expected at most {STEPS_MAX} steps [action, check, etag, content, ttl_ms]: {error}"
        ) from None
    if not steps:
        raise BadField("a transaction needs at least one step")
    return steps


class Step(NamedTuple):
    """What a write does to one key, before its fields are validated."""

    name: bytes
    action: int
    check: int
    content: bytes
    ttl_ms: int


def steps_of(write: m.Mutate | m.Write | m.Merge) -> list[Step]:
    """Return a write's steps in order, omitting a transaction's check-only steps. Raises BadField."""
    if isinstance(write, m.Write):
        return [Step(write.name, m.PUT if write.content else m.DELETE, CHECK_NONE, write.content, write.ttl_ms)]
    if isinstance(write, m.Merge):
        return [Step(write.name, write.action, CHECK_NONE, write.content, write.ttl_ms)]
    if write.action == m.ATOMIC:
        parts = [(name, packed) for name, _, packed in parse_transaction(write)[1]]
    elif write.action == m.TRANSACT:
        parts = [(write.name, write.content)]
    else:
        return [Step(write.name, write.action, write.check, write.content, write.ttl_ms)]
    return [
        Step(name, action, check, content, ttl_ms)
        for name, packed in parts
        for action, check, _etag, content, ttl_ms in parse_steps(packed)
        if action != m.KEEP
    ]


def _checked_version(check: int, etag: str) -> Version:
    """Return the version in `etag`, or NO_VERSION if `etag` is invalid or `check` compares no version."""
    return (parse_etag(etag) or NO_VERSION) if check in (CHECK_ETAG, m.CHECK_STILL_ABSENT) else NO_VERSION
