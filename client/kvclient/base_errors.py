"""The errors that `content` and `item` need. They are defined here to avoid an import cycle through `errors`.

Import them from `kvclient.errors`, which is also the module that tracebacks and pickles name.
"""

from typing import ClassVar, Literal

from kvclient.wire import codes

Outcome = Literal["applied", "not applied", "unknown", "partial"]


class KvError(Exception):
    """Base class of all kvclient errors.

    Attributes:
        code: Stable identifier of the error class, also used on the wire.
        outcome: Whether the operation took effect: "applied", "not applied" or "unknown". It is "partial" if
            `put_many`, `delete_many` or `delete_prefix` has changed some keys, and this is the error of another.
        retryable: Whether the same call may succeed later without changes.
        failed_keys: All keys that failed in a `get_many`, `put_many` or `delete_many`. This is the error of the first.
    """

    __module__ = "kvclient.errors"

    code: ClassVar[str] = "error"
    outcome: Outcome = "not applied"
    retryable: bool = False
    failed_keys: tuple[str, ...] = ()
    _is_rejection: bool = False  # the message is a node's, about one attempt


class InvalidRequest(KvError, ValueError):
    """An argument is invalid; the message names it and its limits. The operation was not applied.

    If a lock refuses what a decorated function has returned, that function has run, and `outcome` is "unknown".

    Attributes:
        argument: The name of the keyword argument at fault. Set only for some errors, so that a tool can report them
            in terms of its own options; otherwise empty.
        detail: If `argument` is set, a description of the problem that is worded to follow the argument's name.
    """

    __module__ = "kvclient.errors"

    code = codes.INVALID_REQUEST
    argument: str = ""
    detail: str = ""


class SeveralSiblings(KvError):
    """`Item.value` was read, but the key has several siblings, and the store's handle has no `merge` function.

    A change that started from one sibling would replace them all. Pass `merge=` to `kv.store`, or use `Item.siblings`.
    The call that returned the item has succeeded.
    """

    __module__ = "kvclient.errors"

    code = "several-siblings"


class ResultUnavailable(KvError):
    """The value of an item was read that a retried `update` has returned, but the retry could not learn that value.

    An earlier call with the operation id has applied the update, so do not repeat it under another id.
    """

    __module__ = "kvclient.errors"

    code = "result-unavailable"
    outcome = "applied"
