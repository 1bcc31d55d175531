"""The reference of the client's exceptions, with the manual's only table of them."""

from __future__ import annotations

from collections.abc import Iterator

import kvclient
from scripts.generators.reference.markdown import table
from scripts.generators.reference.python_api import description, is_error

REMEDIES = {
    "AccessDenied": "[Change the user's rules](../how-to/secure.md). The audit log names the user.",
    "ClockSkew": "Fix time synchronization on the node's host.",
    "ConfigError": "Correct the file or value that the message names.",
    "DeadlineExceeded": "Retry. If it recurs, [diagnose the latency](../how-to/monitor.md).",
    "EtagMismatch": "Read the key again, or use [`update`](python.md#storeupdate), which retries.",
    "InternalError": "Report it with the traceback from the node's log.",
    "InvalidRequest": "Correct the argument that the message names; see [Limits](limits.md).",
    "LockLost": "Check what the block has changed, and [fence its writes](../how-to/use-locks.md#fence-your-writes).",
    "LockNotAcquired": "Wait longer, or stop the holder.",
    "NotConnected": "Look up the message in [Troubleshoot](../how-to/troubleshoot.md).",
    "OperationRefused": "Check the key's value, or split it over several keys.",
    "OutcomeUnknown": "[Repeat the call with its operation id](../tutorial/python-client.md"
    "#handle-errors-and-outcomeunknown), or read the key with the same client.",
    "Overloaded": "Send fewer requests at once, or free disk space; the message says which limit was reached.",
    "QuorumUnreachable": "Bring back the nodes that `kvnode status` names. Eventual reads and `w = 1` stores work.",
    "ResultUnavailable": "Do not repeat the update. Read the key if you need its current value.",
    "SeveralSiblings": "[Give the store a `merge` function](../explanation/consistency.md#crdts).",
    "StoreFull": "Delete keys, or [raise the budget or let the store evict](../how-to/limit-store-size.md).",
}


def page() -> Iterator[str]:
    """Yield the page. Raises KeyError for an exception without a remedy."""
    names = sorted(set(filter(is_error, kvclient.__all__)) - {"KvError"})
    yield "# Errors"
    yield (
        "Every error of the client is a [`KvError`](#kverror). **After every error except `OutcomeUnknown`, a "
        "single write or a transaction was not applied.** A batch may have changed some keys; see its error's "
        "`outcome`. `LockLost` comes after its block has run, and `ResultUnavailable` and `SeveralSiblings` come from "
        "the item of a call that has succeeded. "
        "The client has already retried where that is safe, until the call's timeout."
    )
    yield table(("Error", "Remedy"), ((f"[`{name}`](#{name.lower()})", REMEDIES[name]) for name in names))
    for name in ("KvError", *names):
        error = getattr(kvclient, name)
        yield f"## {name}"
        yield from description(f"kvclient.{name}")
        yield f"Its `code` is `{error.code}`, and `retryable` defaults to {error.retryable}."
