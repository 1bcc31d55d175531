"""The two errors that `content` needs. They are defined here to avoid an import cycle through `errors` and `item`.

Import them from `kvclient.errors`, which is also the module that tracebacks and pickles name.
"""

from typing import ClassVar, Literal

Outcome = Literal["applied", "not applied", "unknown"]


class KvError(Exception):
    """Base of every error of this package.  `str(error)` is one sentence: what, with which value, what to do."""

    __module__ = "kvclient.errors"

    code: ClassVar[str] = "error"
    outcome: Outcome = "not applied"
    retryable: bool = False


class InvalidRequest(KvError, ValueError):
    """An argument is outside its bounds; the message names it and the bound.  Not applied."""

    __module__ = "kvclient.errors"

    code = "invalid-request"
