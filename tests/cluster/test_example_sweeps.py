"""The metered service and the outbox pass a sweep that loses the reply of each write, or crashes the program."""

import shutil
import sys

import pytest
from support.real_clusters import ROOT, kvnode

pytestmark = [pytest.mark.slow, pytest.mark.long]

METERED = """
import asyncio, httpx, kvclient
from metered_service import app

async def main():
    async with app.router.lifespan_context(app), httpx.AsyncClient(transport=httpx.ASGITransport(app)) as http:
        async def post(key):
            url, headers = "http://service/accounts/ada/words", {"Idempotency-Key": key}
            while (response := await http.post(url, headers=headers)).status_code == 503:
                pass
            return response.json()["credit"]

        try:
            await app.state.kv.store("credit").put("ada", 4, create=True)
        except kvclient.EtagMismatch:
            pass
        assert sorted(await asyncio.gather(*map(post, "abcd"))) == [0, 1, 2, 3]

asyncio.run(main())
"""
OUTBOX = """
import asyncio, kvclient, outbox
outbox.CLAIM_S, outbox.POLL_S = 0.5, 0.05

async def main():
    async with kvclient.connect() as kv:
        await outbox.place_order(kv, "tea", 0)
        worker = asyncio.create_task(outbox.work(kv, lambda order: kv.put(order, "confirmed")))
        while await kv.store("outbox").count():
            await asyncio.sleep(0.05)
        worker.cancel()
        assert await kv.get("tea")

asyncio.run(main())
"""


@pytest.mark.parametrize(
    ("example", "program"), [("metered_service.py", METERED), ("outbox.py", OUTBOX)], ids=["metered", "outbox"]
)
def test_an_example_passes_a_sweep(example, program, tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONSAFEPATH", raising=False)  # the program imports the example from its own directory
    shutil.copy(ROOT / "docs/examples" / example, tmp_path)
    (tmp_path / "program.py").write_text(program)
    options = "--sweep", "--faults=lost reply,crash", "--json", "--nodes=1"
    done = kvnode("chaos", *options, "--", sys.executable, "program.py", cwd=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
