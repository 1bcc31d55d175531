"""Closes the sync clients that a test module leaves open. `conftest.py` registers this module as a plugin.

The frameworks' backends never close their clients. Such a client would keep dialing ports that later tests reuse, and
its thread would call whatever a later test has patched.
"""

from __future__ import annotations

import threading
from collections.abc import Generator

import pytest

from kvclient.integrations import _common, _watches


def close_all() -> None:
    """Stop the thread of every sync client in this process, and release the clients that the backends share."""
    _common._connect.cache_clear()
    _watches._client.cache_clear()  # these async clients close when they are collected
    for thread in threading.enumerate():
        serve = getattr(thread, "_target", None)  # a method of the client's `Thread`, unless the thread is ending
        if thread.name == "kvclient" and serve is not None:
            serve.__self__.stop()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None]:
    try:
        return (yield)
    finally:
        if nextitem is None or nextitem.path != item.path:
            close_all()
