"""Runs the guides' equivalents of Redis commands and django-redis methods beside the originals.

A test gets the code of its row from the guide, and runs on a missing, a permanent and an expiring key. Afterwards, that
key must have the same expiry on both sides. Where a row states a difference, its test shows it.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator
from contextlib import closing, nullcontext
from datetime import datetime
from typing import Any
from uuid import uuid4

import pytest
from support.applications import WAIT_S, redis_server, require, url_of
from support.real_clusters import ROOT, RealCluster

import kvclient.sync
from kvclient import EtagMismatch, InvalidRequest, Item, LockNotAcquired, Put

pytestmark = pytest.mark.extras

TTL_S = 6000
SLACK_S = 50
"""Expiries count as equal within this many seconds, so that a slow machine does not matter."""


def table(page: str, title: str) -> dict[str, list[str]]:
    """Return the code spans of each row that has an equivalent, by the first command of the row."""
    section = (ROOT / "docs" / page).read_text().partition(f"## {title}")[2].partition("\n## ")[0]
    rows = re.findall(r"(?m)^\| `?([^`|]+)[^|]*\| (.*) \|$", section)[2:]
    return {name.strip(): re.findall(r"`(.+?)`", text) for name, text in rows if "No equivalent" not in text}


ROWS = table("how-to/migrate-from-redis-or-etcd.md", "Redis commands")
ROWS |= table("how-to/use-django.md", "Methods of django-redis")
COVERED: set[str] = set()


def rows(*names: str) -> Callable[[Any], Any]:
    COVERED.update(names)
    return pytest.mark.parametrize("row", names)


def value(item: Item | None) -> Any:
    return item and item.value


def text(item: Item | None) -> str | None:
    return item and str(item.value)


def seconds_until(expiry: datetime | None, never: object = None) -> object:
    return pytest.approx(expiry.timestamp() - time.time(), abs=SLACK_S) if expiry else never


class Both:
    """An empty Redis database and an empty store, each with a Django cache."""

    def __init__(self, redis: Any, kv: kvclient.sync.Kv, caches: tuple[Any, Any], row: str, state: str) -> None:
        self.redis = redis
        self.kv = kv
        self.original, self.cache = caches
        self.code = ROWS[row]
        self.exists = state != "missing"
        self.ttl = TTL_S if state == "expiring" else None
        self.prefix = "django:" + self.cache.make_key("")

    def fill(self) -> None:
        """Write the key "k" directly, and through the caches."""
        if self.exists:
            self.redis.set("k", 5, ex=self.ttl)
            self.kv.put("k", 5, ttl=self.ttl)
            self.original.set("k", ("pickled",), self.ttl)
            self.cache.set("k", ("pickled",), self.ttl)

    def run(self, index: int = 0, **names: object) -> Any:
        """Evaluate a code span of the row."""
        usual = {"k": "k", "key": "k", "keys": ["k", "b"], "a": "k", "b": "b", "v": 7, "n": 2, "Put": Put}
        code = self.code[index].replace(", ...", "").replace("ttl=...", "ttl=10")
        code = code.removeprefix("with ").removesuffix(" as lease")
        return eval(code, {"kv": self.kv, "cache": self.cache, "prefix": self.prefix, **usual, **names})  # noqa: S307

    def assert_same_expiry(self, redis_key: str, item: Item | None) -> None:
        assert self.redis.ttl(redis_key) == (seconds_until(item.expires_at, never=-1) if item else -2)

    def assert_same(self) -> None:
        assert self.redis.get("k") == text(self.kv.get("k"))
        assert self.original.get("k") == self.cache.get("k")
        self.assert_same_expiry("k", self.kv.get("k"))
        self.assert_same_expiry(self.original.make_key("k"), self.kv.get(self.prefix + "k"))


@pytest.fixture(scope="module")
def redis_url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    require("django_redis")
    with redis_server(tmp_path_factory.mktemp("redis"), "--notify-keyspace-events", "KA") as port:
        yield f"redis://127.0.0.1:{port}/0"


@pytest.fixture(params=["missing", "permanent", "expiring"])
def both(redis_url: str, shared_cluster: RealCluster, row: str, request: pytest.FixtureRequest) -> Iterator[Both]:
    from django.conf import settings
    from django_redis.cache import RedisCache
    from redis import Redis

    from kvclient.integrations.django import KvnodeCache

    if not settings.configured:
        settings.configure()
    url = f"{url_of(shared_cluster)}/equivalents"
    options = {"KEY_PREFIX": "shop", "VERSION": 2}
    caches = RedisCache(redis_url, options), KvnodeCache(url, options)
    with (
        Redis.from_url(redis_url, decode_responses=True) as redis,
        kvclient.sync.connect(url, consistency="strong", timeout=WAIT_S) as kv,
    ):
        redis.flushall()
        kv.delete_prefix("", everything=True)
        made = Both(redis, kv, caches, row, request.param)
        made.fill()
        yield made
        made.assert_same()


def test_every_row_has_a_test() -> None:
    # The fixture uses the first two, and the semaphore is an example with a test of its own.
    not_commands = {"redis://:password@host/0", "client", "A semaphore"}
    assert set(ROWS) - not_commands == COVERED, "edit the tests of this file to match the guides"


COMMANDS: dict[str, list[tuple[str, Callable[[Any], object] | None]]] = {
    "GET k": [("GET k", text)],
    "EXISTS k": [("EXISTS k", int), ("DBSIZE", int)],
    "SET k v": [("SET k 7", bool), ("SET k 7 EX 60", bool)],
    "DEL k": [("DEL k", None), ("DEL k b", None)],
    "GETDEL k": [("GETDEL k", text)],
    "FLUSHDB": [("FLUSHDB", None)],
    "MGET": [("MGET k b", lambda items: [text(item) for item in items.values()]), ("MSET k 7", bool)],
    "INCRBY k n": [("INCRBY k 2", value), ("DECRBY k 2", value)],
}
"""For each code span of a row, its command, and the conversion of its result to Redis's reply."""


@rows(*COMMANDS)
def test_a_call_has_the_effect_and_the_reply_of_its_command(both: Both, row: str) -> None:
    for index, (command, to_reply) in enumerate(COMMANDS[row]):
        both.fill()
        reply = both.redis.execute_command(*command.split())
        result = both.run(index)
        assert to_reply is None or to_reply(result) == reply
        both.assert_same()


@rows("SET k v KEEPTTL")
def test_a_put_keeps_the_expiry_as_keepttl_does_but_creates_no_key(both: Both) -> None:
    both.redis.set("k", 7, keepttl=True, xx=True)
    if both.exists:
        both.run()
    else:
        with pytest.raises(EtagMismatch):
            both.run()


@rows("MGET")
def test_batches_replace_the_expiry_as_mset_does(both: Both) -> None:
    assert [text(item) for item in both.kv.get_many(["k", "b"]).values()] == both.redis.mget("k", "b")
    both.redis.mset({"k": 7})
    both.kv.put_many({"k": 7})


@rows("SET k v NX")
def test_create_raises_where_nx_refuses(both: Both) -> None:
    with nullcontext() if both.redis.set("k", 7, nx=True) else pytest.raises(EtagMismatch):
        both.run()


@rows("INCR k")
def test_incr_gives_no_expiry_to_an_existing_key(both: Both) -> None:
    assert both.run().value == both.redis.incr("k")
    both.redis.expire("k", 60, nx=True)
    if both.exists and not both.ttl:
        assert both.redis.persist("k")


@rows("EXPIRE k 60")
def test_touch_returns_whether_the_key_exists_and_refuses_zero(both: Both) -> None:
    assert (both.run(1), both.redis.persist("k")) == (both.exists, bool(both.ttl))
    both.assert_same()
    assert both.run(0) == both.redis.expire("k", 60)
    with pytest.raises(InvalidRequest):
        both.kv.touch("k", 0)


@rows("TTL k")
def test_expires_at_is_none_for_a_negative_ttl(both: Both) -> None:
    assert both.redis.ttl("k") == seconds_until(both.run(), never=-1 if both.exists else -2)


@rows("SCAN 0 MATCH user:*:cart")
def test_scan_matches_the_same_keys(both: Both) -> None:
    for key in ("user:1:cart", "user:a/b:cart", "user::cart", "user:1:carts"):
        both.redis.set(key, 1, ex=both.ttl)
        both.kv.put(key, 1, ttl=both.ttl)
    assert [item.key for item in both.run()] == sorted(both.redis.scan_iter("user:*:cart"))
    for pattern in ("user:?:*", "user:[0-9]*", "user:[^1]*", r"user\:1*"):
        assert [item.key for item in both.kv.scan(match=pattern)] == sorted(both.redis.keys(pattern))


@rows("{tag}")
def test_a_transaction_needs_no_tag(both: Both) -> None:
    values = {"{a}1": 1, "{b}1": 2}
    both.redis.mset(values)
    both.kv.transact({key: Put(number) for key, number in values.items()})
    assert [text(both.kv.get(key)) for key in values] == both.redis.mget(values)


@rows("SELECT 1")
def test_another_store_has_other_keys(both: Both) -> None:
    _, reply, _ = both.redis.pipeline().select(1).get("k").select(0).execute()
    assert both.run(name="other-equivalents").get("k") == reply


@rows("HSET k f v")
def test_setting_a_field_keeps_the_expiry(both: Both) -> None:
    if both.exists:
        both.redis.hset("h", "user", "ada")
        both.kv.put("h", {"user": "ada"}, ttl=both.ttl)
    if both.ttl:
        both.redis.expire("h", both.ttl)
    both.redis.hset("h", "theme", "dark")
    assert both.run(k="h", f="theme", v="dark").value == both.redis.hgetall("h")
    both.assert_same_expiry("h", both.kv.get("h"))


@rows("SADD", "sadd")
def test_a_set_of_strings_keeps_its_first_expiry(both: Both, row: str) -> None:
    key = uuid4().hex
    original = both.redis if row == "SADD" else both.original
    redis_key = key if row == "SADD" else original.make_key(key)
    sets = both.run(3)
    if both.exists:
        original.sadd(key, "a")
        sets.add(key, "a", ttl=both.ttl)
    if both.ttl:
        original.expire(key, both.ttl)
    for command, call, member in [
        ("srem", "remove", "z"),
        ("sadd", "add", "b"),
        *(("srem", "remove", m) for m in "ab"),
    ]:
        getattr(original, command)(key, member)
        getattr(sets, call)(key, member)
        assert value(sets.get(key)) == (sorted(original.smembers(key)) or None)
        assert not both.cache.has_key(key)
        both.assert_same_expiry(redis_key, sets.get(key))
    with pytest.raises(InvalidRequest, match="strings"):
        sets.add(key, 1)
    with pytest.raises(InvalidRequest, match="touch"):
        sets.touch(key, 60)


@rows("WATCH")
def test_an_update_keeps_the_ttl_and_a_transactions_put_replaces_it(both: Both) -> None:
    script = "redis.call('SET', KEYS[1], 2 * (redis.call('GET', KEYS[1]) or 1))"
    both.redis.eval(script.removesuffix(")") + ", 'KEEPTTL')", 1, "k")
    both.run(0)("k", lambda old: 2 * old, default=1)
    both.assert_same()
    both.fill()
    both.redis.eval(script, 1, "k")
    both.run(1)(lambda tx: tx.put("k", 2 * tx.get("k").value))


@rows("SET k id NX PX", "lock")
def test_a_lock_excludes_others_until_it_is_released(both: Both, row: str) -> None:
    original = both.original if row == "lock" else both.redis
    for _ in range(2):
        with original.lock("job", timeout=60), both.run(k="job", key="job"):
            assert not original.lock("job").acquire(blocking=False)
            with pytest.raises(LockNotAcquired), both.kv.lock("job", ttl=10, wait=0):
                pass
        for lock in (original.lock("job", timeout=60), both.run(k="job", key="job")):
            assert lock.acquire()
            lock.release()


@rows("WAIT 1")
def test_too_few_replicas_are_an_error_and_not_a_count(both: Both) -> None:
    both.redis.set("k", 7)
    both.kv.put("k", 7, consistency="eventual", w=2)
    assert both.redis.wait(3, timeout=1) == 0
    with pytest.raises(InvalidRequest):
        both.kv.put("k", 7, w=4)


@rows("Keyspace notifications")
def test_a_watch_starts_with_the_current_state(both: Both) -> None:
    with both.redis.pubsub() as events, closing(both.run()) as watch:
        events.subscribe("__keyspace@0__:k")
        assert events.get_message(timeout=WAIT_S)["type"] == "subscribe"
        assert text(next(watch)) == both.redis.get("k")
        both.redis.incr("k")
        both.kv.incr("k")
        assert events.get_message(timeout=WAIT_S)["data"] == "incrby"
        assert text(next(watch)) == both.redis.get("k")


@rows("Keyspace notifications")
def test_a_prefix_watch_starts_with_the_current_state(both: Both) -> None:
    both.redis.incr("k")
    both.kv.incr("k")
    key, item = next(both.run(1, p="k"))
    assert text(item) == both.redis.get(key) is not None


@rows("expire")
def test_the_caches_touch_takes_seconds_from_now(both: Both) -> None:
    now_s = int(time.time())
    for method, argument, seconds in [
        ("expire", 200, 200),
        ("pexpire", 400_000, 400),
        ("expire_at", now_s + 600, 600),
        ("pexpire_at", (now_s + 800) * 1000, 800),
        ("expire", 0, 0),
    ]:
        assert both.run(seconds=seconds) == getattr(both.original, method)("k", argument)
        both.assert_same()


@rows("persist")
def test_the_caches_touch_is_also_true_for_a_permanent_key(both: Both) -> None:
    assert (both.run(), both.original.persist("k")) == (both.exists, bool(both.ttl))


@rows("ttl")
def test_a_client_reads_the_expiry_of_a_key_of_the_cache(both: Both) -> None:
    both.redis.delete("k")
    both.kv.delete("k")  # only the key of the cache remains
    assert both.original.ttl("k") == seconds_until(both.run(), never=None if both.exists else 0)


@rows("keys")
def test_a_pattern_finds_and_deletes_only_the_keys_of_the_cache(both: Both) -> None:
    for cache in (both.original, both.cache):
        cache.set("other", 1)
        cache.set("k", 1, version=3)
    for pattern in ("k*", "*"):
        assert both.run(0, pattern=pattern) == sorted(both.original.keys(pattern))
        assert both.run(1, pattern=pattern) == both.original.delete_pattern(pattern)


@rows("hset")
def test_a_dictionary_keeps_the_expiry_from_the_cache_and_remains_when_empty(both: Both) -> None:
    for field in ("user", "theme"):
        both.original.hset("h", field, [1])
        item = both.run(key="h", field=field, value=[1])
        assert list(item.value) == both.original.hkeys("h")
        both.assert_same_expiry(both.original.make_key("h"), both.kv.get(item.key))
        both.original.touch("h", both.ttl)
        both.cache.touch("h", both.ttl)
    for field in item.value:
        both.original.hdel("h", field)
    both.kv.update(item.key, lambda _: {})
    assert (both.original.has_key("h"), both.cache.has_key("h")) == (False, True)
