"""An import reads a Redis server completely, or names the reason why it cannot."""

from __future__ import annotations

import socketserver
import threading
from contextlib import closing, contextmanager

import pytest
from support.applications import redis_server, require, wait_until

from kvclient.errors import ConfigError, InvalidRequest
from kvnode.local.plan import free_ports
from kvnode.tools.bulk.importing import redis_source
from kvnode.tools.bulk.importing.formats import ReadOptions

pytestmark = pytest.mark.extras

KEYS = {f"k{number}": 1 for number in range(2 * redis_source.PAGE_KEYS)}


@contextmanager
def server(directory, *options):
    with redis_server(directory, *options) as port:
        import redis

        with redis.Redis.from_url(f"redis://127.0.0.1:{port}?protocol=2") as client:
            client.port, client.url = port, f"redis://127.0.0.1:{port}"
            yield client


@pytest.fixture
def redis(tmp_path):
    with server(tmp_path, "--repl-diskless-sync-delay", "0") as client:
        client.mset(KEYS)
        yield client


def read(url, meanwhile=lambda source: None, *, retry_s=60, note=print):
    """Return the keys, and the gaps. `meanwhile` is called after the first batch."""
    with closing(redis_source.RedisSource(url, ReadOptions(), note, retry_s)) as source:
        reading, batches = source.read(1 << 16, 0), source._batches()
        entries = next(batches)
        meanwhile(source)
        entries += [entry for batch in batches for entry in batch]
        return {entry.parse().key for entry in entries}, " ".join(reading.gaps())


def user(redis, rights):
    redis.execute_command(f"ACL SETUSER reader reset on >word {rights}")
    return redis.url.replace("//", "//reader:word@")


def test_a_dropped_connection_is_replaced(redis):
    assert read(redis.url, lambda _: redis.client_kill_filter(_type="normal")) == (set(KEYS), "")


def test_a_server_that_is_busy_for_a_while_is_waited_for(redis):
    def block(_):
        connection.send_command("EVAL", "while true do end", 0)
        wait_until(lambda: isinstance(redis.pipeline(False).ping().execute(False)[0], Exception), "the script")

    redis.config_set("lua-time-limit", 1)
    connection = redis.connection_pool.make_connection()
    assert read(redis.url, block, note=lambda _: redis.script_kill()) == (set(KEYS), "")
    connection.disconnect()


def test_a_cursor_is_not_used_on_another_server(redis, tmp_path):
    with server(tmp_path) as second:
        second.mset(KEYS)

        def fail_over(_):
            redis.shutdown(nosave=True)
            second.config_set("port", redis.port)

        with pytest.raises(InvalidRequest, match="restarted or failed over"):
            read(redis.url, fail_over)


def test_a_server_without_info_is_a_gap_and_is_read_on_one_connection(redis):
    url = user(redis, "~* +@read")
    keys, gaps = read(url)
    assert keys == set(KEYS)
    assert "refuses INFO" in gaps
    with pytest.raises(InvalidRequest, match="unknown whether the same server"):
        read(url, lambda _: redis.client_kill_filter(_type="normal"))


@pytest.mark.parametrize("rights", ["~* +@read +info -scan", "~k1* +@read +info"])
def test_an_acl_is_named_as_the_cause(redis, rights):
    with pytest.raises(InvalidRequest, match="ACL forbids"):
        read(user(redis, rights))


def test_a_database_that_is_emptied_meanwhile_is_doubted(redis):
    assert "counted 1,000 at the start and 0 at the end" in read(redis.url, lambda _: redis.flushall())[1]


def test_a_replica_is_a_gap_and_is_refused_without_its_link(redis, tmp_path):
    with server(tmp_path, "--replicaof", "127.0.0.1", str(redis.port)) as replica:

        def wait_for(state):
            wait_until(lambda: replica.info()["master_link_status"] == state, f"the link to be {state}")

        wait_for("up")
        keys, gaps = read(replica.url)
        assert keys == set(KEYS)
        assert "is a replica" in gaps
        with pytest.raises(InvalidRequest, match="without a link"):
            read(replica.url, lambda _: redis.shutdown(nosave=True) or wait_for("down"), retry_s=0)
        with pytest.raises(ConfigError, match="REPLICAOF NO ONE"):
            read(replica.url)
        replica.config_set("replica-serve-stale-data", "no")
        with pytest.raises(ConfigError, match="without a link"):
            read(replica.url)


def test_a_cluster_node_is_only_a_part(tmp_path):
    with server(tmp_path, "--cluster-enabled", "yes", "--cluster-port", str(free_ports(1)[0])) as node:
        with closing(redis_source.RedisSource(node.url, ReadOptions(), print, 60)) as source:
            assert "each primary" in source.read(1 << 16, 0).gaps()[0]
        with pytest.raises(ConfigError, match="only database 0"):
            read(f"{node.url}/1")


def imitate_an_expiring_field(source):
    """Answer HPTTL for a server before Redis 7.4, which lacks it."""
    send = source._server._send

    def answer(commands):
        pairs = zip(commands, send(commands), strict=True)
        return [[-1, 9 if each[1] == b"expiring" else -1] if each[0] == "HPTTL" else reply for each, reply in pairs]

    source._server._send = answer
    source._note_omissions({"db0": {"subexpiry": 1}})


def test_a_hash_with_an_expiring_field_has_lost_that_expiry(redis):
    is_old = tuple(map(int, redis.info()["redis_version"].split(".")[:2])) < (7, 4)
    for name in ("lasting", "expiring"):
        redis.hset(name, mapping={"a": 1, "b": 2})
    if not is_old:
        redis.hexpire("expiring", 3600, "b")
    with closing(redis_source.RedisSource(redis.url, ReadOptions(), print, 60)) as source:
        if is_old:
            imitate_an_expiring_field(source)
        source.read(1 << 16, 0)
        lines = [entry.parse() for batch in source._batches() for entry in batch]
    assert [(line.key, line.expires_ms) for line in lines if line.lost_expiry] == [("expiring", None)]


@pytest.mark.parametrize(
    ("reply", "cause"),
    [
        (b"-LOADING Redis is loading the dataset in memory\r\n", "still loading"),
        (b"-unsupported command 'SCAN'\r\n", "is a proxy"),
        (b"", "is a proxy"),
        (b"$21\r\nredis_mode:sentinel\r\n\r\n", "is a Sentinel"),
    ],
)
def test_an_address_that_serves_no_keys_is_explained(reply, cause):
    class Handler(socketserver.StreamRequestHandler):
        def handle(self):
            for line in self.rfile if reply else ():
                if line.strip() in (b"CLIENT", b"DBSIZE", b"INFO", b"SCAN"):
                    self.wfile.write(b"+OK\r\n" if b"CLIENT" in line else reply)

    require("redis")
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as mock:
        mock.daemon_threads = True
        threading.Thread(target=mock.serve_forever, args=(0.01,)).start()
        try:
            with pytest.raises((ConfigError, InvalidRequest), match=cause):
                read(f"redis://127.0.0.1:{mock.server_address[1]}")
        finally:
            mock.shutdown()
