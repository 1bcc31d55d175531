"""Imports from a real Redis server, including the sessions that Django's two Redis backends write."""

from __future__ import annotations

import json
import logging
import math
import pickle
import random
import shutil
import sys
import threading
import time
import tracemalloc
import zlib
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
from support.applications import redis_server, require, url_of
from support.real_clusters import RealCluster, kvnode, run_cluster

import kvclient.sync
from kvclient.errors import ConfigError, InvalidRequest
from kvclient.net.addressing.addresses import parse_seeds
from kvclient.ops.listings.glob import Glob
from kvnode import config
from kvnode.server.security import certificates
from kvnode.tools.admin.target import Target
from kvnode.tools.bulk.importing import django_entries, importer, redis_source
from kvnode.tools.bulk.importing.formats import ReadOptions
from kvnode.tools.bulk.importing.report import Report

pytestmark = pytest.mark.extras

PASSWORD = "hunter2/s3cret"
LIMIT = 1 << 16


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with redis_server(tmp_path_factory.mktemp("redis"), "--requirepass", PASSWORD) as port:
        yield port


@pytest.fixture(scope="module")
def node(port: int, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealCluster]:
    """A cluster whose default TTL would show on a key that is imported without its own."""
    with run_cluster(tmp_path_factory.mktemp("node") / "cluster", nodes=1, store={"ttl_s": 86_400}) as running:
        yield running


@pytest.fixture
def url(port: int) -> str:
    return f"redis://:{quote(PASSWORD, safe='')}@127.0.0.1:{port}/1"


def connect(url: str) -> Any:
    import redis

    return redis.Redis.from_url(url)


@pytest.fixture
def redis(url: str) -> Iterator[Any]:
    with connect(url) as client:
        client.flushall()
        yield client


@pytest.fixture
def store(node: RealCluster, request: pytest.FixtureRequest) -> Iterator[kvclient.sync.Store]:
    with kvclient.sync.connect(node.addresses, consistency="strong", timeout=30) as kv:
        yield kv.store(request.node.name.replace("[", "-").rstrip("]"))


@pytest.fixture
def run(node: RealCluster, store: kvclient.sync.Store, redis: Any, url: str) -> Callable[..., Report]:
    """Import into the test's store, without the cost of a process."""

    def run(source: str = url, **options: Any) -> Report:
        job = importer.ImportJob(source, store.name, True, 30, "strong", 64, False, None, False, ReadOptions(**options))
        return importer.run_import(job, Target(parse_seeds(node.addresses).addresses, ()))

    return run


def contents(store: kvclient.sync.Store) -> dict[str, Any]:
    return {item.key: item.value for item in store.scan(complete=True)}


def read(url: str) -> dict[str, Any]:
    """Return the value or the error message of each key, with a small value limit and without a cluster."""
    source, found = redis_source.RedisSource(url, ReadOptions(), print, 30), {}
    source.read(LIMIT, 0)
    for entry in chain.from_iterable(source._batches()):
        try:
            found[entry.name] = entry.parse().value
        except InvalidRequest as error:
            found[entry.name] = str(error)
    source.close()
    return found


def test_the_command_imports_every_type_and_reports_every_other_key(node, store, redis, url, tmp_path) -> None:
    redis.mset({"bytes": bytes(range(256)), "empty": "", b"bad\xff": 1})
    redis.hset("hash", mapping={"é": 1})
    redis.rpush("list", "b", "a", "b")
    redis.sadd("set", "b", "a")
    redis.zadd("zset", {"a": 2, "b": 0.1})
    redis.zadd("infinite", {"a": math.inf})
    redis.rpush("binary", b"\xff")
    for number in range(importer.PROBLEMS_SHOWN_MAX + 2):
        redis.xadd(f"stream{number}", {"a": 1})
    expires_s = int(time.time()) + 3600
    redis.expireat("hash", expires_s)
    redis.expireat("list", 253_402_300_799)  # the year 9999
    options = ("--store", store.name, "--json", "--log-level", "debug")
    done = node.kvnode("import", f"{url}?decode_responses=True", *options, cwd=tmp_path)
    report = json.loads(done.stdout)
    assert (done.returncode, report["written"], report["bad"], report["complete"]) == (2, 6, 25, True)
    assert contents(store) == {
        "bytes": bytes(range(256)),
        "empty": b"",
        "hash": {"é": "1"},
        "list": ["b", "a", "b"],
        "set": ["a", "b"],
        "zset": {"b": 0.1, "a": 2},
    }
    assert store.get("hash").expires_at.timestamp() == pytest.approx(expires_s, abs=30)
    assert store.get("bytes").expires_at is store.get("list").expires_at is None
    assert done.stderr.count("no equivalent of the Redis type stream") == 22
    for problem in ('"bad\\xff": the key is not UTF-8', '"infinite": the sorted set', '"binary": an element'):
        assert problem in done.stderr
    assert "s3cret" not in done.stdout + done.stderr
    assert not list(tmp_path.iterdir())


def test_a_second_run_updates_the_keys_that_match(run, redis, store, capsys) -> None:
    count = redis_source.PAGE_KEYS + 100
    redis.mset({"other": "x"} | {f"n:{number}": number for number in range(count)})
    redis.copy("other", "other", destination_db=4)
    assert run(match="n:*", kind="json").exit_code == 0
    assert "other databases have keys, which are not imported: 4\n" in capsys.readouterr().err
    redis.incr("n:7")
    assert run(match="n:?", kind="json").written == 10
    assert contents(store) == {f"n:{number}": number for number in range(count)} | {"n:7": 8}


def test_a_pattern_that_matches_no_key_is_named(run, redis) -> None:
    assert "the input was empty" in run().conclude()
    redis.set("user:1", 1)
    assert "may be incomplete: --match 'user:' matched no key" in run(match="user:").conclude()


@pytest.mark.patches
def test_a_key_that_disappears_after_the_scan_counts_as_expired(run, redis, store, monkeypatch) -> None:
    redis.mset({"gone": 1, "kept": 2})
    redis.hset("hash", "a", 1)
    fetch = redis_source.RedisSource._fetch
    monkeypatch.setattr(redis_source.RedisSource, "_fetch", lambda *it: redis.delete("gone", "hash") and fetch(*it))
    assert (run().expired, contents(store)) == (2, {"kept": b"2"})


@pytest.mark.patches
def test_a_key_that_changes_its_type_is_reported(run, redis, store, monkeypatch) -> None:
    redis.set("k\n", 1)
    fetch = redis_source.RedisSource._fetch
    monkeypatch.setattr(
        redis_source.RedisSource, "_fetch", lambda *it: redis.delete("k\n") and redis.sadd("k\n", 1) and fetch(*it)
    )
    assert run().problems == ['key "k\\n": its type changed during the import; import it again']
    assert contents(store) == {}


@pytest.mark.patches
def test_a_value_does_not_get_the_expiry_time_of_its_successor(run, redis, store, monkeypatch) -> None:
    redis.set("k", "temporary", ex=3600)
    send = redis_source.RedisSource._run

    def send_and_replace(source: Any, commands: Any) -> list[Any]:
        replies = send(source, commands)
        if b"temporary" in replies:
            redis.set("k", "permanent")
        return replies

    monkeypatch.setattr(redis_source.RedisSource, "_run", send_and_replace)
    run()
    assert store.get("k").value == b"temporary"
    assert store.get("k").expires_at is not None


@pytest.mark.patches
def test_writes_finish_while_the_scan_looks_for_the_next_match(run, redis, monkeypatch) -> None:
    """A scan for a rare pattern may take longer than the timeout of the writes that are in flight."""
    redis.set("a", 1)
    page, written = redis_source.RedisSource._page, threading.Event()

    def slow_page(*arguments: Any) -> Iterator[Any]:
        yield from page(*arguments)
        assert written.wait(60)

    monkeypatch.setattr(redis_source.RedisSource, "_page", slow_page)
    monkeypatch.setattr(importer.Importer, "_count_written", lambda *_: written.set())
    assert run().exit_code == 0


@pytest.mark.patches
def test_an_import_that_loses_redis_is_incomplete(run, tmp_path, monkeypatch) -> None:
    with redis_server(tmp_path) as port, connect(f"redis://127.0.0.1:{port}") as client:
        client.set("a", 1)
        page = redis_source.RedisSource._page
        monkeypatch.setattr(redis_source.RedisSource, "_page", lambda *it: client.shutdown() or page(*it))
        connect_to = redis_source.RedisServer
        monkeypatch.setattr(redis_source, "RedisServer", lambda url, _, note: connect_to(url, 0, note))
        report = run(f"redis://127.0.0.1:{port}")
    assert (report.exit_code, report.is_complete, report.bad) == (2, False, 0)
    assert "run the same command again" in report.describe()


@pytest.mark.parametrize("rights", ["+@read", "+@read -memory"])
def test_large_values_are_read_in_pages_and_only_up_to_the_limit(redis, port, monkeypatch, rights) -> None:
    monkeypatch.setattr(redis_source, "BATCH_BYTES_MAX", 4096)
    names = [f"m{number:04}" for number in range(1200)]
    redis.rpush("list", *names)
    redis.sadd("set", *names)
    redis.hset("hash", mapping=dict.fromkeys(names, "v"))
    redis.zadd("zset", dict.fromkeys(names, 1))
    redis.set("long string", b"x" * (4 << 20))
    redis.rpush("long list", *[b"x" * 200] * 20_000)
    redis.rpush("wide list", *[b"x" * 20_000] * 200)
    redis.execute_command(f"ACL SETUSER reader reset on >word ~* +select {rights}")
    tracemalloc.start()
    try:
        found = read(f"redis://reader:word@127.0.0.1:{port}/1")
        assert tracemalloc.get_traced_memory()[1] < 2 << 20
    finally:
        tracemalloc.stop()
    assert json.loads(found['key "list"']) == json.loads(found['key "set"']) == names
    assert json.loads(found['key "hash"']) == dict.fromkeys(names, "v")
    assert list(json.loads(found['key "zset"']).items()) == [(name, 1) for name in names]
    assert all("exceeds the limit" in found[f'key "{name}"'] for name in ("long string", "long list", "wide list"))


def test_neither_spare_memory_nor_repeated_elements_count_towards_the_limit(redis, url, monkeypatch) -> None:
    """After a collection is trimmed, Redis keeps its hash table, and repeats elements while it shrinks the table."""
    members = {"m" * (LIMIT * 2 // 3): 1}
    redis.zadd("zset", members)
    run = redis_source.RedisSource._run

    def trimmed(source, commands):
        match commands := list(commands):
            case [("MEMORY", *_)]:
                return [32 << 20]
            case [("ZSCAN", name, cursor, *_)]:
                return [(1 - cursor, run(source, [("ZSCAN", name, 0)])[0][1])]
        return run(source, commands)

    monkeypatch.setattr(redis_source.RedisSource, "_run", trimmed)
    assert json.loads(read(url)['key "zset"']) == members


@pytest.mark.parametrize(
    ("command", "elements"), [("RPUSH", ["a", *["x" * 9000] * 6, "z"]), ("SADD", range(-30_000, -29_500))]
)
def test_a_batch_stays_bounded_although_redis_stores_values_compactly(redis, url, monkeypatch, command, elements):
    monkeypatch.setattr(redis_source, "BATCH_BYTES_MAX", LIMIT)
    redis.config_set("list-compress-depth", 1)
    for number in range(40):
        redis.execute_command(command, number, *elements)
    redis.config_set("list-compress-depth", 0)
    source = redis_source.RedisSource(url, ReadOptions(), print, 30)
    source.read(LIMIT, 0)
    sizes = [[len(entry.parse().value) for entry in batch] for batch in source._batches()]
    source.close()
    assert sum(map(len, sizes)) == 40
    assert max(map(sum, sizes)) <= LIMIT


def test_the_url_may_name_a_unix_socket(short_path) -> None:
    with redis_server(short_path, "--unixsocket", "socket") as port, connect(f"redis://127.0.0.1:{port}/2") as client:
        client.set("a", 1)
        assert read(f"unix://{short_path}/socket?db=2") == {'key "a"': b"1"}


def test_the_password_may_be_in_the_environment(redis, port, monkeypatch) -> None:
    redis.set("a", 1)
    monkeypatch.setenv("REDISCLI_AUTH", PASSWORD)
    assert read(f"redis://127.0.0.1:{port}/1") == {'key "a"': b"1"}


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ("redis://:s3cret@127.0.0.1:PORT", "invalid username-password pair"),
        ("redis://127.0.0.1:PORT?password=s3cret", "invalid username-password pair"),
        ("redis://127.0.0.1:PORT?password=a&s3cret=b", "does not accept"),
        ("redis://:s3cret/x@127.0.0.1:PORT", "percent-encode"),
        ("redis://127.0.0.1:PORT#s3cret@127.0.0.1:PORT", "percent-encode"),
        ("redis://127.0.0.1:PORT?s3cret@127.0.0.1:PORT", "percent-encode"),
        ("redis://:s3cret@127.0.0.1:PORT/first", "but not like"),
        ("reddis://:s3cret@127.0.0.1:PORT", "but not like"),
        (":s3cret@127.0.0.1:PORT", "but not like"),
    ],
)
def test_no_error_shows_the_password(run, port, caplog, given, message) -> None:
    with caplog.at_level(logging.DEBUG), pytest.raises(ConfigError, match=message) as refused:
        run(given.replace("PORT", str(port)))
    assert "s3cret" not in str(refused.value) + caplog.text


def test_neither_a_usage_error_nor_the_server_repeats_the_password(run, url, tmp_path) -> None:
    done = kvnode("import", "--match", "a", "b", url)
    assert "extra argument" in done.stderr
    assert "s3cret" not in done.stderr
    with redis_server(tmp_path, "--rename-command", "AUTH", "") as port, pytest.raises(ConfigError) as refused:
        run(f"redis://:s3cret{'x' * 200}@127.0.0.1:{port}")
    assert "unknown command" in str(refused.value)
    assert "s3cret" not in str(refused.value)


def test_tls_verifies_the_server(tmp_path) -> None:
    issuer = replace(config.local(1, tmp_path), security=config.SecurityConfig(certs=tmp_path / "certs"))
    certificates.make(issuer)
    cert, key = map(str, issuer.pair(issuer.nodes[0].id))
    files = ("--tls-cert-file", cert, "--tls-key-file", key, "--tls-auth-clients", "no")
    with redis_server(tmp_path, "--port", "0", *files, port_option="--tls-port") as port:
        trusting = f"rediss://127.0.0.1:{port}?ssl_ca_certs={quote(str(issuer.ca))}"
        with connect(trusting) as client:
            client.set("a", 1)
        assert read(trusting) == {'key "a"': b"1"}
        with pytest.raises(ConfigError, match=r"CERTIFICATE_VERIFY_FAILED.*ssl_ca_certs"):
            read(f"rediss://127.0.0.1:{port}")


def test_options_that_do_not_apply_are_refused(run, tmp_path, monkeypatch) -> None:
    with pytest.raises(ConfigError, match="only to files"):
        run(encoding="cp1252")
    with pytest.raises(ConfigError, match="omit --as"):
        run(kind="text", convert="django")
    with pytest.raises(InvalidRequest, match="only to a Redis URL"):
        run(__file__, match="a*")
    monkeypatch.setitem(sys.modules, "redis.connection", None)
    with pytest.raises(ConfigError, match="pip install redis"):
        run()


def test_the_advice_for_rdb_and_aof_files_works(run, tmp_path) -> None:
    data = tmp_path / "data"
    data.mkdir()
    options = ("--appendonly", "yes", "--appendfsync", "always", "--dbfilename", "old.rdb")
    with redis_server(data, *options) as port, connect(f"redis://127.0.0.1:{port}") as client:
        client.set("a", 1)
        client.save()
    parts = [*data.glob("appendonly*"), *data.glob("appendonlydir/*")]
    for name, files, advice in (("RDB", [data / "old.rdb"], "--dbfilename NAME"), ("AOF", parts, "--appendonly yes")):
        assert files
        for file in files:
            with pytest.raises(InvalidRequest, match=f"{name}.*`redis-server .* {advice}`"):
                run(str(file))
        with redis_server(shutil.copytree(data, tmp_path / name), *advice.replace("NAME", "old.rdb").split()) as port:
            assert read(f"redis://127.0.0.1:{port}/0") == {'key "a"': b"1"}
    assert not list(data.rglob("*.kvnode-import"))


class CompressedJson:
    """A serializer for Django's own backend, whose compression an import must leave in place."""

    def dumps(self, value: Any) -> Any:
        return value if type(value) is int else zlib.compress(json.dumps(value).encode())

    def loads(self, data: bytes) -> Any:
        return json.loads(zlib.decompress(data))


BACKENDS = {
    "django": ("django", {}),
    "django-serializer": ("django", {"serializer": CompressedJson}),
    "django-redis": ("django-redis", {}),
    "protocol-0": ("django-redis", {"PICKLE_VERSION": 0}),
    "json": ("django-redis", {"SERIALIZER": "django_redis.serializers.json.JSONSerializer"}),
    "msgpack": ("django-redis", {"SERIALIZER": "django_redis.serializers.msgpack.MSGPackSerializer"}),
    "herd": ("django-redis", {"CLIENT_CLASS": "django_redis.client.HerdClient"}),
    **{
        name: ("django-redis", {"COMPRESSOR": f"django_redis.compressors.{name.lower()}.{name}Compressor"})
        for name in ("Zlib", "Gzip", "Lzma", "Lz4", "ZStd")
    },
}


@pytest.mark.filterwarnings("ignore:Cache key will cause errors if used with memcached")
@pytest.mark.parametrize("name", BACKENDS)
def test_django_sessions_and_cache_entries_survive_the_move(run, node, store, url, name) -> None:
    if name == "Lz4" and sys.version_info >= (3, 15):
        pytest.importorskip("lz4", reason="needs lz4, which has no wheel for this Python")
    require("django", "django_redis", "pyzstd", *(["lz4"] if name == "Lz4" else []))
    from django.conf import settings
    from django.contrib.sessions.backends.cache import SessionStore
    from django.core.cache import caches
    from django.test import override_settings

    if not settings.configured:
        settings.configure()
    backend, options = BACKENDS[name]
    path = {"django": "django.core.cache.backends.redis.RedisCache", "django-redis": "django_redis.cache.RedisCache"}
    old = {"BACKEND": path[backend], "LOCATION": url, "KEY_PREFIX": "shop", "OPTIONS": options}
    new = old | {"BACKEND": "kvclient.integrations.django.KvnodeCache", "LOCATION": f"{url_of(node)}/{store.name}"}
    new["OPTIONS"] = options if backend == "django" else {}
    shared = ["é" * 200]
    login = {"_auth_user_id": "7", "cart": shared, "saved": shared}
    values = {"n": -41, "huge": 2**70, "digits": "12", "yes": True, "none": None, "inf": math.inf, "k" * 1000: {}}
    with override_settings(CACHES={"default": old}):
        session = SessionStore()
        session.update(login)
        session.save()
        caches["default"].set_many(values, None)
    named = "custom-int" if "serializer" in options else options.get("SERIALIZER")
    serializer = django_entries.serializer_format(named) if named else None
    assert run(convert=backend, serializer=serializer).exit_code == 0
    with override_settings(CACHES={"default": new}):
        assert dict(SessionStore(session.session_key).items()) == login
        found = caches["default"].get_many(values)
        assert found == values
        assert found["yes"] is True
        assert caches["default"].incr("n") == -40
    expires = store.get(f"django:shop:1:{session.cache_key}").expires_at
    assert expires.timestamp() == pytest.approx(time.time() + settings.SESSION_COOKIE_AGE, abs=300)


class Trap:
    """Creates a file when it is unpickled."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> Any:
        return Path.touch, (self.path,)


def test_a_conversion_never_unpickles(run, redis, store, tmp_path) -> None:
    data = pickle.dumps(Trap(tmp_path / "unpickled"))
    redis.mset({"plain": data, "compressed": zlib.compress(data)})
    redis.rpush("queue", "job")
    assert (run(convert="django").bad, run(convert="django-redis").bad) == (2, 1)
    assert contents(store) == {"django:plain": data, "django:compressed": data}
    assert not (tmp_path / "unpickled").exists()


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (zlib.compress(bytes(LIMIT + 1)), "exceeds the limit"),
        (zlib.compress(b"a" * 100)[:-3], "truncated"),
        (b"\x1f\x8b" + bytes(20), "damaged"),
        (b"\x80\x02cdjango_redis.client.herd\nMarker\n.", "PICKLE_VERSION"),
    ],
    ids=["large", "truncated", "damaged", "herd"],
)
def test_an_entry_that_cannot_be_converted_is_reported(data, message) -> None:
    with pytest.raises(InvalidRequest, match=message):
        django_entries.convert("k", data, "django-redis", LIMIT, print)


@pytest.mark.parametrize(
    ("backend", "data", "expected"),
    [("django", b"7", b"7"), ("django-redis", b"7", "7"), ("django-redis", b"\x81\xa1a\x01", b"\x81\xa1a\x01")],
)
def test_the_values_of_a_custom_serializer_are_not_guessed(backend, data, expected) -> None:
    serializer = django_entries.serializer_format("shop.cache.Serializer")
    assert django_entries.convert("k", data, backend, LIMIT, print, serializer)[1] == expected


@pytest.mark.parametrize("backend", ["django", "django-redis"])
@pytest.mark.parametrize(
    "data", [b'{"a": 1}', b"\x81\xa1a\x01", b"\xa3Hi.", b"Not now."], ids=["json", "msgpack", "sentence", "text"]
)
def test_a_serializer_other_than_pickle_must_be_named(backend, data) -> None:
    with pytest.raises(InvalidRequest, match=r"not in the format pickle.*--serializer"):
        django_entries.convert("k", data, backend, LIMIT, print)


@pytest.mark.parametrize("protocol", range(pickle.HIGHEST_PROTOCOL + 1))
def test_a_pickle_of_any_protocol_is_kept(protocol) -> None:
    data = pickle.dumps({"é": [1.5, b"\xff", None]}, protocol)
    assert django_entries.convert("k", data, "django-redis", LIMIT, print)[1] == data


def test_a_wrong_serializer_is_refused() -> None:
    with pytest.raises(InvalidRequest, match="not in the format json"):
        django_entries.convert("k", pickle.dumps("a"), "django-redis", LIMIT, print, "json")


def test_patterns_select_the_same_keys_as_in_redis(redis: Any) -> None:
    chance = random.Random(1)

    def text(characters: str, length: int) -> str:
        return "".join(chance.choices(characters, k=chance.randint(1, length)))

    keys = {text("abc-^]\\!é", 3) for _ in range(300)}
    redis.mset(dict.fromkeys(keys, 1))
    for pattern in (text("abc**?[[]]-^\\!", 7) for _ in range(500)):
        assert set(filter(Glob(pattern).matches, keys)) == {key.decode() for key in redis.keys(pattern)}, pattern
