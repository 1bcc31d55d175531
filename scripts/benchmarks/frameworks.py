"""`bench.py backends`: the cost of a task in a Celery chord, and of a Flask request while all nodes are down.

A task's cost is the backend's time for a whole chord, from its start to its cleanup, divided by its size. One thread
reports the tasks, and the sizes alternate. The site has a rate limit and a cached view, and tolerates their errors.
It needs the packages `celery`, `flask-caching` and `flask-limiter`.
"""

from __future__ import annotations

import argparse
import logging
import statistics
import time
import uuid
from importlib import import_module
from importlib.util import find_spec
from typing import Any, Final

from scripts.benchmarks.cluster import BenchCluster, running
from scripts.benchmarks.command import Report, options
from scripts.benchmarks.common import progress

CHORD_SIZES: Final = (100, 2000)
REQUESTS: Final = 200
HEADERS: Final = ("measure", "median ms", "max ms")
OPTIONS = options("nodes repeat")


def measure(arguments: argparse.Namespace, cluster: BenchCluster) -> dict[str, list[float]]:
    """Return the median and the maximum of each measure, in milliseconds. This kills the cluster's nodes."""
    if not all(map(find_spec, ("celery", "flask_caching", "flask_limiter"))):
        raise SystemExit("this benchmark needs `pip install celery flask-caching flask-limiter`")
    url = f"kvnode://{','.join(cluster.seeds)}"
    app = import_module("celery").Celery(backend=url, broker="memory://")
    _task_s(app, CHORD_SIZES[0])  # connects
    samples: dict[str, list[float]] = {}
    for repetition in range(arguments.repeat):
        progress(f"repetition {repetition + 1} of {arguments.repeat}")
        for size in CHORD_SIZES:
            samples.setdefault(f"a task in a chord of {size:,}", []).append(_task_s(app, size))
    browser = _site(url).test_client()
    samples["a request, all nodes up"] = [_request_s(browser) for _ in range(REQUESTS)]
    for process in cluster.processes().values():
        process.kill()
    logging.disable()
    samples["the first request, all nodes down"] = [_request_s(browser)]
    samples["a later request, all nodes down"] = [_request_s(browser) for _ in range(REQUESTS)]
    return {name: [statistics.median(found) * 1000, max(found) * 1000] for name, found in samples.items()}


def _task_s(app: Any, size: int) -> float:
    context = import_module("celery.app.task").Context
    group, body = uuid.uuid4().hex, app.signature("body")
    results = [app.AsyncResult(str(uuid.uuid4())) for _ in range(size)]
    sent: list[Any] = []
    app.send_task = lambda name, arguments, *_, **__: sent.append(arguments[0])
    began_s = time.perf_counter()
    app.backend.apply_chord((group, results), body)
    for index, result in enumerate(results):
        app.backend.mark_as_done(result.id, index, context(id=result.id, group=group, group_index=index, chord=body))
    took_s = time.perf_counter() - began_s
    if sent != [list(range(size))]:
        raise SystemExit(f"the chord sent {sent!r:.80} instead of its results, once")
    return took_s / size


def _site(url: str) -> Any:
    import_module("kvclient.integrations.limits")
    site = import_module("flask").Flask(__name__)
    site.config.update(CACHE_TYPE="kvclient.integrations.flask_caching.cache", CACHE_KVNODE_URL=url)
    limits = {"default_limits": ["1000000/hour"], "storage_uri": url, "swallow_errors": True}
    site.limiter = import_module("flask_limiter").Limiter(lambda: "visitor", app=site, **limits)
    site.get("/")(import_module("flask_caching").Cache(site).cached(60)(lambda: "page"))
    return site


def _request_s(browser: Any) -> float:
    time.sleep(0.02)  # so that the requests span several attempts to reconnect
    began_s = time.perf_counter()
    if (status := browser.get("/").status_code) != 200:
        raise SystemExit(f"the site answered with the status {status}")
    return time.perf_counter() - began_s


def rows(stats: dict[str, list[float]]) -> list[tuple[object, ...]]:
    """Return the rows of the result table."""
    return [(name, f"{median:.2f}", f"{most:.2f}") for name, (median, most) in stats.items()]


def run(arguments: argparse.Namespace) -> Report:
    """Run the benchmark."""
    with running(arguments.nodes) as cluster:
        stats = measure(arguments, cluster)
    return Report(stats, HEADERS, rows(stats))
