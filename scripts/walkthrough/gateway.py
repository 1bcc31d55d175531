"""The gateway step of the walk-through: use the Dapr state API over HTTP, and cross-check the results with kvclient."""

from __future__ import annotations

import httpx

from kvclient import Kv
from scripts.walkthrough.assertions import expect

STORE = "statestore"
NUMBER = "12345678901234567890"
"""An integer with more digits than a float can hold. It must be returned unchanged."""


async def check_http_api(url: str, kv: Kv) -> str:
    """Save a value over HTTP, read it with kvclient, and check that a save with a stale ETag fails.

    Returns a summary of the results. Raises StepFailed if a check fails.
    """
    async with httpx.AsyncClient(base_url=f"{url}/v1.0/state/{STORE}", timeout=10) as http:
        strong = {"consistency": "strong"}
        body = f'[{{"key": "http", "value": {{"n": {NUMBER}}}, "options": {{"consistency": "strong"}}}}]'
        saved = await http.post("", content=body)
        expect(saved.status_code == 204, f"the save returned status {saved.status_code}: {saved.text}")
        item = await kv.store(STORE).get("http", consistency="strong")
        expect(item is not None and item.value == {"n": int(NUMBER)}, f"kvclient returned {item!r}")
        read = await http.get("/http", params=strong)
        expect(read.text == f'{{"n": {NUMBER}}}', f"the HTTP get returned {read.text}")
        etag = saved.headers["etag"]
        expect(read.headers["etag"] == etag, "the get and the save returned different ETags")
        again = [{"key": "http", "value": "second", "etag": etag}]
        first, second = [await http.post("", json=again) for _ in range(2)]
        statuses = (first.status_code, second.status_code)
        expect(statuses == (204, 409), f"two saves with the same ETag returned {statuses}, expected (204, 409)")
        outcome = second.headers["x-outcome"]
        expect(outcome == "not-applied", f"the rejected save has the outcome {outcome}, expected not-applied")
    return f"a {len(NUMBER)}-digit number survives an HTTP round trip; two saves with one ETag return 204, then 409"
