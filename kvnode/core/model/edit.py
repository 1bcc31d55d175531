"""`Edit`: one step of a strong write, which is a precondition and a change of one key.

The coordinator's `validation` builds the steps from a client's request, and `WorkingState.edit` applies them in a Paxos
round. Each call sets only a few of the fields:

    call                   fields besides `check` and `version`
    put                    `content` and `expires_at_ms`; also `keeps_expiry` for ttl="keep"
    delete                 none
    add, incr              `amount`, `least`, `most` and `expires_at_ms`
    touch                  `keeps_content` and `expires_at_ms`
    a transaction's Check  `only_checks`
    a change of a CRDT     `crdt_op`
"""

from __future__ import annotations

from typing import ClassVar

from kvclient.wire.client_messages import CHECK_NONE
from kvclient.wire.integers import INTEGER_MAX
from kvclient.wire.values import Version
from kvnode.core.model.crdt import CrdtOp
from kvnode.core.model.value_object import ValueObject


class Edit(ValueObject):
    """One step of a mutation: a precondition and a change. An operation's steps are applied all or nothing."""

    __slots__ = (
        "amount", "check", "content", "crdt_op", "expires_at_ms", "keeps_content", "keeps_expiry", "least", "most",
        "never_lowers", "only_checks", "restored_ms", "version",
    )  # fmt: skip
    __match_args__: ClassVar[tuple[str, ...]] = (
        "check", "version", "content", "expires_at_ms", "amount", "least", "crdt_op", "only_checks", "never_lowers",
        "most", "keeps_content", "keeps_expiry", "restored_ms",
    )  # fmt: skip

    def __init__(
        self,
        check: int,
        version: Version,
        content: bytes,
        expires_at_ms: int,
        amount: int | None = None,
        least: int = 0,
        crdt_op: CrdtOp | None = None,
        only_checks: bool = False,
        never_lowers: bool = False,
        most: int = INTEGER_MAX,
        keeps_content: bool = False,
        keeps_expiry: bool = False,
        restored_ms: int = 0,
    ) -> None:
        self.check = check
        """The precondition: one of the CHECK constants of `client_messages`."""
        self.version = version
        """The version that `check` expects. It is empty, and matches nothing, if the ETag could not be parsed."""
        self.content = content
        """The new content. Empty content deletes the key."""
        self.expires_at_ms = expires_at_ms
        """Expiry time in Unix milliseconds; 0 means never. An increment sets it only if it creates the key (R72)."""
        self.amount = amount
        """For an add, the amount to add to the current integer value. `content` is then empty."""
        self.least = least
        """For an add, the smallest allowed sum."""
        self.crdt_op = crdt_op
        """The operation to apply to a CRDT value. If set, this is the only step and `content` is empty (R87)."""
        self.only_checks = only_checks
        self.never_lowers = never_lowers
        """Whether the key is a fencing token counter, which is never lowered or deleted and never expires (R81)."""
        self.most = most
        """For an add, the greatest allowed sum."""
        self.keeps_content = keeps_content
        """Whether the step changes only the expiry, and fails if the key does not exist (R106)."""
        self.keeps_expiry = keeps_expiry or amount is not None
        """Whether an existing key keeps its expiry time, so `expires_at_ms` applies only to a new key (R72, R106)."""
        self.restored_ms = restored_ms
        """For an add to a fencing token counter, the time of the cluster's restore, or 0 if there was none (R259)."""

    @property
    def is_blind(self) -> bool:
        """Whether this is a plain put or delete, whose effect and result do not depend on the current value."""
        return (
            self.check == CHECK_NONE
            and self.crdt_op is None
            and not (self.only_checks or self.keeps_content or self.keeps_expiry or self.never_lowers)
        )
