"""Fixtures that connect the client's tests to a scripted cluster."""

import asyncio

import pytest
from support.scripted_cluster import cluster, kv, make_cluster, served

__all__ = ["cluster", "kv", "make_cluster", "served"]


@pytest.fixture
def listed_tasks(monkeypatch):
    """Leave the client's tasks in `asyncio.all_tasks()`, for a test that counts them."""
    monkeypatch.setattr(asyncio, "_unregister_task", lambda _: None)
