"""With tracing switched on, each call makes one OpenTelemetry span. Switched off, no tracing code runs."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest

import kvclient
import kvclient.sync
from kvclient.testing import Simulation, Simulator
from kvnode.config import local
from kvnode.dapr.settings import DaprStore
from kvnode.dapr.state import StateStore


@pytest.fixture
def traced(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[Any, Any]]:
    """An application's tracer, and the exporter that collects all finished spans."""
    provider = pytest.importorskip("opentelemetry.sdk.trace").TracerProvider()
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    exporter = InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr("opentelemetry.trace.get_tracer", provider.get_tracer)
    yield provider.get_tracer("application"), exporter
    provider.shutdown()


@pytest.mark.extras
async def test_the_span_of_a_batch_has_the_outcome_of_all_keys(cluster: Any, traced: Any) -> None:
    async with kvclient.connect(cluster.nodes[0].address, tracing=True) as kv:
        await kv.put_many({"k": 1, "": 2}, raise_errors=False)
        await kv.put_many({"": 2}, raise_errors=False)
    assert [span.attributes["kvnode.outcome"] for span in traced[1].get_finished_spans()] == ["partial", "not applied"]


@pytest.mark.extras
async def test_a_page_of_the_gateways_listing_makes_one_scan_span(cluster: Any, traced: Any) -> None:
    async with kvclient.connect(cluster.nodes[0].address, tracing="keys") as kv:
        await StateStore(kv, DaprStore("s", "users", "app||")).keys("a", complete=True)
    (span,) = traced[1].get_finished_spans()
    assert span.name == "scan users"
    assert (span.attributes["kvnode.key"], span.attributes["kvnode.consistency"]) == ("app||a", "complete")


@pytest.mark.extras
async def test_each_call_makes_one_client_span_without_its_key(cluster: Any, traced: Any) -> None:
    async with kvclient.connect(cluster.nodes[0].address, tracing=True) as kv:
        users = kv.store("users")
        await users.put_many({"private1": 1, "private2": 2})
        await users.update("private1", lambda n: n + 1)
        assert len([item async for item in users.scan("private", complete=True)]) == 2
        async with users.lock("private3", ttl=5):
            await users.get("private1", consistency="quorum")
        with pytest.raises(kvclient.EtagMismatch):
            await users.put("private1", 1, create=True)
    spans = traced[1].get_finished_spans()
    assert [(span.name, span.attributes["kvnode.consistency"]) for span in spans] == [
        ("put_many users", "strong"), ("update users", "strong"), ("scan users", "complete"),
        ("lock users", "strong"), ("get users", "quorum"), ("put users", "strong"),
    ]  # fmt: skip
    assert {(span.kind.name, span.attributes["db.system.name"], span.parent) for span in spans} == {
        ("CLIENT", "kvnode", None)
    }
    batch, *_, failed = (span.attributes for span in spans)
    assert (batch["db.operation.name"], batch["db.collection.name"]) == ("put_many", "users")
    assert (batch["db.operation.batch.size"], batch["kvnode.outcome"]) == (2, "applied")
    assert (failed["error.type"], failed["kvnode.outcome"]) == ("etag-mismatch", "not applied")
    assert [span.status.is_ok for span in spans] == [True] * 5 + [False]
    assert not any("private" in span.to_json() for span in spans)


@pytest.mark.extras
async def test_a_sync_call_is_a_child_of_the_callers_span(cluster: Any, traced: Any) -> None:
    tracer, exporter = traced

    def application() -> None:
        url = f"kvnode://{cluster.nodes[0].address}?tracing=keys"
        with kvclient.sync.connect(url) as kv, tracer.start_as_current_span("request"):
            kv.put("k", 1)
            kv.get("k")
            kv.pop("k")
            kv.atomically(lambda tx: tx.put("k", 2))

    await asyncio.to_thread(application)
    *calls, request = exporter.get_finished_spans()
    assert [(span.name, span.attributes.get("kvnode.key")) for span in calls] == [
        ("put default", "k"), ("get default", "k"), ("pop default", "k"), ("atomically default", None),
    ]  # fmt: skip
    assert {span.parent.span_id for span in calls} == {request.context.span_id}


@pytest.mark.extras
async def test_a_span_with_keys_has_no_value_and_no_oversized_key(cluster: Any, traced: Any) -> None:
    async with kvclient.connect(cluster.nodes[0].address, tracing="keys") as kv:
        await kv.put("k", "private")
        with pytest.raises(kvclient.OperationRefused, match="private"):
            await kv.incr("k")
        with pytest.raises(ValueError, match="private"):
            await kv.update("k", int)
        with pytest.raises(kvclient.InvalidRequest):
            await kv.get("é" * 100_000)
    spans = traced[1].get_finished_spans()
    assert [span.attributes["kvnode.key"] for span in spans] == ["k", "k", "k", "é" * 512]
    assert not any("private" in span.to_json() for span in spans)


@pytest.mark.extras
def test_a_span_says_strong_exactly_if_the_call_needs_a_quorum(traced: Any) -> None:
    async def scenario(simulation: Simulation) -> None:
        async with kvclient.connect(simulation.address, tracing=True, timeout=1) as kv:
            first, strong = kv.store("a", concurrency="first-write"), kv.store("b", consistency="strong")
            counters, siblings = kv.store("counters", w=1), kv.store("siblings", w=1)
            await strong.count()
            assert traced[1].get_finished_spans()[-1].attributes["kvnode.consistency"] == "complete"
            simulation.faults.kill("n2", "n3")
            await asyncio.sleep(3)
            for call in (
                lambda: kv.put("k", 1),
                lambda: kv.put("k", 1, w=1),
                lambda: kv.put("k", 1, concurrency="first-write"),
                lambda: kv.put("k", 1, etag=""),
                lambda: kv.put("k", 1, ttl="keep"),
                lambda: kv.session().put("k", 1),
                lambda: kv.session().get("k", r=1),
                lambda: first.get("k"),
                lambda: first.delete("k"),
                lambda: first.put_many({"k": 1}, raise_errors=True),
                lambda: strong.put("k", 1, consistency="eventual"),
                lambda: counters.incr("k", create=True),
                lambda: counters.put("k", 1),
                lambda: siblings.update("k", str),
                lambda: siblings.put("k", 1, beside=True, consistency="strong"),
            ):
                level = "strong"
                with suppress(kvclient.QuorumUnreachable, kvclient.DeadlineExceeded, kvclient.OutcomeUnknown):
                    await call()
                    level = "eventual"
                span = traced[1].get_finished_spans()[-1]
                assert span.attributes["kvnode.consistency"] == level, span.name
            with pytest.raises(kvclient.InvalidRequest, match="consistency must be"):
                await kv.put("k", 1, consistency="most")
            assert "kvnode.consistency" not in traced[1].get_finished_spans()[-1].attributes

    Simulator(local(3))(scenario, seeds=1)


async def test_without_tracing_no_method_is_wrapped(kv: kvclient.Kv) -> None:
    assert not set(vars(kv)) & set(dir(kvclient.Kv))


def test_a_missing_library_is_an_error_only_if_the_program_asks_for_tracing(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setitem(sys.modules, "opentelemetry.trace", None)
    with pytest.raises(kvclient.ConfigError, match="opentelemetry-api"):
        kvclient.connect("db:1", tracing=True)
    monkeypatch.setenv("KVNODE_TRACING", "true")
    assert kvclient.connect("db:1")._options.tracing is False
    assert "KVNODE_TRACING is ignored" in caplog.text
