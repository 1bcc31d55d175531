"""Keeps modules that have moved importable under the paths that they had in earlier releases.

A pickle refers to a class by its module path, and an editor may have imported a public class from that path.
"""

import sys

MOVED = {
    "atomically": "ops.transactions.atomically",
    "calls": "call_kinds",
    "late_release": "shutdown.late_release",
    "locks": "ops.locks.lock",
    "loop_end": "shutdown.loop_end",
    "merging": "crdt_store",
    "ops.add": "ops.updates.add",
    "ops.all_replicas": "ops.listings.all_replicas",
    "ops.atomically": "ops.transactions.atomically",
    "ops.batch": "ops.requests.batch",
    "ops.call": "ops.requests.call",
    "ops.confirm": "ops.watches.prefix_confirmation",
    "ops.connection_checks": "ops.requests.connection_checks",
    "ops.context": "ops.requests.context",
    "ops.delete_listing": "ops.listings.delete_listing",
    "ops.dispatch": "ops.requests.dispatch",
    "ops.eventual_write": "ops.requests.eventual_write",
    "ops.explain": "ops.requests.explain",
    "ops.fill_lease": "ops.updates.fill_lease",
    "ops.first_error": "ops.requests.first_error",
    "ops.folders": "ops.listings.folders",
    "ops.glob": "ops.listings.glob",
    "ops.held_keys": "shutdown.held_keys",
    "ops.id_chain": "ops.updates.id_chain",
    "ops.keep_alive": "ops.locks.keep_alive",
    "ops.keys": "ops.listings.count_and_delete",
    "ops.lock": "ops.locks.lock",
    "ops.lock_handle": "ops.locks.lock_handle",
    "ops.lock_queue": "ops.locks.lock_queue",
    "ops.mutation": "ops.requests.mutation",
    "ops.own_writes": "ops.listings.own_writes",
    "ops.pop": "ops.updates.pop",
    "ops.read": "ops.requests.read",
    "ops.read_check": "ops.requests.read_check",
    "ops.refusal": "ops.requests.refusal",
    "ops.results": "ops.requests.results",
    "ops.retry": "ops.requests.retry",
    "ops.scan": "ops.listings.scan",
    "ops.scan_reader": "ops.listings.scan_reader",
    "ops.strong_write": "ops.requests.strong_write",
    "ops.subscriptions": "ops.watches.prefix_subscriptions",
    "ops.transact": "ops.transactions.transact",
    "ops.ttls": "ops.requests.ttls",
    "ops.txn_lease": "ops.transactions.txn_lease",
    "ops.txn_request": "ops.transactions.txn_request",
    "ops.txn_steps": "ops.transactions.txn_steps",
    "ops.update": "ops.updates.update",
    "ops.update_queue": "ops.updates.update_queue",
    "ops.usage": "ops.listings.usage",
    "ops.watch": "ops.watches.watch",
    "ops.watch_prefix": "ops.watches.watch_prefix",
    "ops.write_attempts": "ops.requests.write_attempts",
    "session": "operation_ids",
    "store_base": "store.base",
    "sync_exit": "shutdown.process_exit",
}
"""The current path for each old one. Both are relative to `kvclient`."""

_PICKLED = {"Entry": "kvclient.ops.folders", "KeyChange": "kvclient.ops.watch_prefix"}
"""The classes whose pickles keep the old path, so that a program's older workers can load them during a deployment."""


def install() -> None:
    """Register each moved module, which must be loaded, under its old name: for `import`, and as an attribute."""
    for old_path, path in MOVED.items():
        module = sys.modules[f"kvclient.{path}"]
        old_name = f"kvclient.{old_path}"
        sys.modules[old_name] = module
        package, _, attribute = old_name.rpartition(".")
        setattr(sys.modules[package], attribute, module)
    for class_name, old_name in _PICKLED.items():
        cls = getattr(sys.modules[old_name], class_name)
        line = vars(cls).get("__firstlineno__")
        cls.__module__ = old_name
        if line is not None:  # from Python 3.13 on, that assignment removes it, but `inspect.getsource` needs it
            cls.__firstlineno__ = line
