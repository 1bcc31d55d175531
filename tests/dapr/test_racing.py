"""Clients race through three gateways while a node is killed and restarted.

At most one write may succeed per ETag and at most one create per key. No acknowledged write may be lost, and no write
reported as "not applied" may ever be read.
"""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import httpx
import pytest
from support.gateways import make_settings, run_gateway
from support.real_clusters import run_cluster

pytestmark = pytest.mark.slow

WRITERS = 6
WINS = 25
"""Successful writes required in each phase: before the kill, while the node is down, and after its restart."""
LIMIT_S = 60
PATH = "/v1.0/state/strong"
OUTCOMES = {204: None, 200: None, 409: "not-applied", 503: "not-applied", 504: "unknown"}


class Race:
    """The racing clients and the history of their operations."""

    def __init__(self) -> None:
        self.over = threading.Event()
        self.wins: list[tuple[str, str]] = []
        """(replaced ETag, new ETag) for each successful write."""
        self.unknown: list[str] = []
        """The ETags that writes with an unknown outcome may have replaced."""
        self.refused: set[str] = set()
        """The values of writes that were reported as not applied."""
        self.seen: dict[str, str] = {}
        """ETag -> the value that was read with it."""
        self.creators: dict[int, list[str]] = {}
        """Key number -> the clients whose create succeeded."""
        self.in_doubt: set[int] = set()
        """The key numbers for which a create had an unknown outcome."""
        self.lock = threading.Lock()
        self.violations: list[str] = []

    def send(self, call: Callable[[], httpx.Response]) -> httpx.Response:
        """Send a request, and record a violation if its status or `x-outcome` header is not allowed."""
        response = call()
        if response.status_code not in OUTCOMES or response.headers.get("x-outcome") != OUTCOMES[response.status_code]:
            self.violations.append(f"{response.status_code} {dict(response.headers)} {response.text}")
        return response

    def read(self, http: httpx.Client) -> tuple[str, Any] | None:
        """Return the ETag and value of the contended key, or None if the read fails."""
        response = self.send(lambda: http.get(f"{PATH}/chain"))
        if response.status_code != 200:
            return None
        etag, value = response.headers["etag"], response.json()
        with self.lock:
            if self.seen.setdefault(etag, value["by"]) != value["by"]:
                self.violations.append(f"{etag} was read with both {value['by']} and {self.seen[etag]}")
        return etag, value

    def write(self, http: httpx.Client, writer: str) -> None:
        """Update the contended key by compare-and-set until the race ends."""
        number = 0
        while not self.over.is_set():
            if (found := self.read(http)) is None:
                continue
            number += 1
            etag, value = found
            by = f"{writer}/{number}"
            item = {"key": "chain", "value": {"length": value["length"] + 1, "over": etag, "by": by}, "etag": etag}
            response = self.send(lambda item=item: http.post(PATH, json=[item]))  # type: ignore[misc]
            with self.lock:
                if response.status_code == 204:
                    self.wins.append((etag, response.headers["etag"]))
                elif response.status_code == 504:
                    self.unknown.append(etag)
                else:
                    self.refused.add(by)

    def create(self, http: httpx.Client, creator: str) -> None:
        """Try to create a sequence of keys, competing with the other clients, until the race ends."""
        number = 0
        while not self.over.is_set():
            number += 1
            item = {"key": f"new{number}", "value": creator, "options": {"concurrency": "first-write"}}
            response = self.send(lambda item=item: http.post(PATH, json=[item]))  # type: ignore[misc]
            with self.lock:
                if response.status_code == 204:
                    self.creators.setdefault(number, []).append(creator)
                elif response.status_code == 504:
                    self.in_doubt.add(number)

    def run(self, what: Callable[[httpx.Client, str], None], url: str, name: str) -> None:
        """Run one client until the race ends, and record any exception as a violation."""
        try:
            with httpx.Client(base_url=url, timeout=30) as http:
                what(http, name)
        except Exception as error:
            self.violations.append(f"{name}: {error!r}")

    def wait_for_more(self) -> None:
        """Wait for `WINS` more successful writes and `WINS` more created keys."""
        wins, created = len(self.wins) + WINS, len(self.creators) + WINS
        deadline_s = time.monotonic() + LIMIT_S
        while len(self.wins) < wins or len(self.creators) < created:
            assert time.monotonic() < deadline_s, f"{len(self.wins)} of {wins}, {len(self.creators)} of {created}"
            assert not self.violations, self.violations[:5]
            time.sleep(0.02)


def test_each_race_has_one_winner_while_a_node_is_killed_and_restarted(tmp_path: Path) -> None:
    race = Race()
    with run_cluster(tmp_path / "cluster") as cluster, ExitStack() as stack:
        gateways = [stack.enter_context(run_gateway(make_settings(cluster))) for _ in range(3)]
        with httpx.Client(base_url=gateways[0].url, timeout=30) as http:
            start = {"key": "chain", "value": {"length": 0, "over": "", "by": "setup"}}
            first = http.post(PATH, json=[start]).headers["etag"]
            clients = [
                threading.Thread(target=race.run, args=(what, gateways[number % 3].url, f"{number}"))
                for number in range(WRITERS)
                for what in (race.write, race.create)
            ]
            for client in clients:
                client.start()
            try:
                race.wait_for_more()
                cluster.control("kill", "n2")
                race.wait_for_more()
                cluster.control("restart", "n2")
                race.wait_for_more()
            finally:
                race.over.set()
                for client in clients:
                    client.join()
            last = race.read(http)
            keys = [f"new{number}" for number in range(1, max(race.creators) + 1)]
            created = http.post(f"{PATH}/bulk", json={"keys": keys}).json()
    assert race.violations == []
    assert last is not None
    check_chain(race, first, *last)
    check_creators(race, {item["key"]: item.get("data") for item in created})


def check_chain(race: Race, first: str, etag: str, value: Any) -> None:
    winners = Counter(replaced for replaced, _ in race.wins)
    assert max(winners.values()) == 1
    assert len({made for _, made in race.wins}) == len(race.wins)
    made = {first} | {made for _, made in race.wins}
    lost = made - set(winners) - {etag}  # Versions that are neither current nor replaced by an acknowledged write.
    assert lost <= set(race.unknown)
    assert len(race.wins) <= value["length"] <= len(race.wins) + len(race.unknown)
    assert not race.refused & set(race.seen.values()), "a write reported as not applied was read"


def check_creators(race: Race, stored: dict[str, Any]) -> None:
    for key, value in stored.items():
        number = int(key.removeprefix("new"))
        creators = race.creators.get(number, [])
        assert len(creators) <= 1, (key, creators)
        if creators:
            assert value == creators[0]
        elif number not in race.in_doubt:
            assert value is None, f"{key} exists, but every create was reported as failed"
