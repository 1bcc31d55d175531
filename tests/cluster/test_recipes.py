"""The programs in docs/examples that use `kvclient`, as they stand, and what they promise when something dies."""

from __future__ import annotations

import asyncio
import re
import runpy
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import kvclient

EXAMPLES = Path(__file__).parents[2] / "docs" / "examples"
SAYS = {
    "cache": "100 asked, and the page was made 1 time(s)",
    "rate_limiter": "5 of 8 requests may pass",
    "transfer": "ada has 70\nbob has 130",
    "web_sessions": "ada has {'tea': 2, 'milk': 1}\nand is logged out",
}
LONG_RUNNING = {"job_queue", "leader"}


def started(cluster: Any, name: str, *arguments: str) -> subprocess.Popen[str]:
    """Start a program as it stands, but for the address of the cluster."""
    program, count = re.subn("127.0.0.1:7401", ",".join(cluster.addresses), (EXAMPLES / f"{name}.py").read_text())
    assert count == 1
    return subprocess.Popen([sys.executable, "-c", program, *arguments], stdout=subprocess.PIPE, text=True)


@contextmanager
def running(cluster: Any, name: str, *arguments: str) -> Iterator[tuple[subprocess.Popen[str], Callable[[str], None]]]:
    """Run a program until the block ends, or is `kill`ed there; the second is what waits until it prints something."""
    with started(cluster, name, *arguments) as process:
        lines = process.stdout or iter(())

        def wait_for(text: str) -> None:
            assert any(text in line for line in lines), f"{name} ended without {text!r}"

        try:
            yield process, wait_for
        finally:
            process.kill()


def functions_of(name: str) -> SimpleNamespace:
    return SimpleNamespace(**runpy.run_path(str(EXAMPLES / f"{name}.py")))


@pytest.mark.parametrize("name", SAYS)
def test_a_recipe_does_what_it_says_and_again_on_what_it_left_behind(shared_cluster: Any, name: str) -> None:
    for _ in range(2):
        with started(shared_cluster, name) as program:
            shown, _ = program.communicate(timeout=60)
        assert (program.returncode, shown.strip()) == (0, SAYS[name])


def test_every_recipe_is_run_here() -> None:
    """The others are run in `tests/dapr`."""
    of_dapr = {"actor_with_dapr", "workflow_with_dapr", "state_with_dapr_sdk"}
    others = {path.stem for path in EXAMPLES.glob("*.py")} - {*SAYS, *LONG_RUNNING}
    assert others == {"state_with_requests", "state_with_httpx", *of_dapr}


def test_another_process_leads_when_the_leader_is_killed(shared_cluster: Any) -> None:
    with running(shared_cluster, "leader") as (_, told), running(shared_cluster, "leader", "ada") as (ada, from_ada):
        from_ada("ada leads")
        told("leader: ada")
        with running(shared_cluster, "leader", "bob") as (_, from_bob):
            ada.kill()
            from_bob("bob leads")
            told("leader: bob")


async def test_a_job_whose_worker_is_killed_is_done_by_another(shared_cluster: Any) -> None:
    recipe = functions_of("job_queue")
    async with kvclient.connect(shared_cluster.addresses) as kv:
        jobs = kv.store("jobs", consistency="strong")
        with running(shared_cluster, "job_queue") as (_, from_worker):
            await recipe.submit(jobs, "long", 3600)
            await recipe.submit(jobs, "long", 3600)  # the same name is the same job
            await asyncio.to_thread(from_worker, "begins to wait 3600")
        done: asyncio.Queue[Any] = asyncio.Queue()
        worker = asyncio.create_task(recipe.work(jobs, done.put))
        assert await done.get() == 3600
        await recipe.submit(jobs, "next", 1)
        assert await done.get() == 1
        worker.cancel()


async def test_no_cent_is_lost_or_made_when_a_node_is_killed_in_the_middle_of_transfers(cluster: Any) -> None:
    recipe, names = functions_of("transfer"), ["ada", "bob", "cy"]
    async with kvclient.connect(cluster.addresses) as kv:
        accounts = kv.store("accounts")
        await accounts.transact(dict.fromkeys(names, kvclient.Put(1000)))

        async def pay(sender: str, to: str, cents: int) -> None:
            for number in range(20):
                while True:
                    with suppress(kvclient.KvError):
                        await recipe.transfer(kv, f"{sender}/{number}", sender, to, cents)
                        break

        async def look() -> None:
            while True:
                with suppress(kvclient.KvError):
                    assert sum(item.value for item in (await accounts.snapshot(names)).values()) == 3000
                await asyncio.sleep(0.02)

        looking = asyncio.ensure_future(look())
        payments = [pay("ada", "bob", 3), pay("bob", "ada", 1), pay("cy", "ada", 10)]
        await asyncio.gather(*payments, asyncio.to_thread(cluster.control, "kill", "n2"))
        assert not looking.done()
        looking.cancel()
        assert [item.value for item in (await accounts.snapshot(names)).values()] == [1160, 1040, 800]
