"""The connection of `kvnode import` to one Redis server, with retries and checks for signs of missing data.

A SCAN cursor is valid only on the Redis process that returned it. Each batch of commands therefore ends with INFO, and
the replies are used only if the server's `run_id` is still the same. All commands only read, so a batch that fails is
repeated. If the server does not reveal its `run_id`, the import cannot continue on a new connection.

The URL may contain a password, so messages use `RedisServer.name`, which omits it.
"""

from __future__ import annotations

import os
import re
import threading
import time
from collections.abc import Callable, Iterable
from typing import Any
from urllib.parse import urlsplit

from kvclient import ConfigError, InvalidRequest

TIMEOUT_S = 10.0
"""How long to wait for one reply, unless the URL sets `socket_timeout`."""
PAUSE_S = 0.25
_BAD_URL = (
    "FILE looks like a URL, but not like redis://USER:PASSWORD@HOST:PORT/DB, the same with rediss:// for TLS, or"
    " unix:///PATH?db=DB; percent-encode any of / ? # @ [ ] % in the password, or pass it in REDISCLI_AUTH"
)
_PROXY = "if the address is a proxy, such as twemproxy or Envoy, import from each Redis server behind it"
_CAUSES = {
    "loading the dataset": "the server is still loading its data; wait until INFO shows loading:0",
    "^BUSY ": "a script blocks the server; wait until it ends",
    "Link with MASTER is down": "the server is a replica without a link to its primary; import from the primary",
    "not allowed in cluster mode": "a Redis Cluster has only database 0; import that from each primary",
    "cluster is down|Hash slot not served": "the Redis Cluster is down; repair it first",
    r"^(MOVED |ASK )?\d+ \S*:\d+$": "the key belongs to that node of the Redis Cluster; import from each primary",
    "no permissions": "the Redis user's ACL forbids this; it needs +@read +select +info, and ~* for all keys",
    "unknown command .select": f"a Sentinel or a proxy has no databases; import from the primary itself; {_PROXY}",
    "(unknown|unsupported) command(?! .auth)": f"the command is disabled or not forwarded; {_PROXY}",
}
"""Maps a pattern for an error message of Redis or redis-py to a text with the cause and the remedy."""


class _Unavailable(Exception):
    """The server replies, but cannot serve current data at the moment."""


class RedisServer:
    """A connection to one database of one Redis process.

    While one thread uses it, other threads may call only `cancel`.
    """

    def __init__(self, url: str, retry_s: float, note: Callable[[str], None]) -> None:
        """Connect, and check that the server can be read. Later failures are retried for `retry_s`.

        Raises ConfigError.
        """
        settings = _settings(url)
        self._retry_s = retry_s
        self._note = note
        self._password: str = settings["password"] or ""
        self._connections = 0
        self._cancelled = threading.Event()
        self.db: int = settings.get("db", 0)
        host = settings.get("host", "localhost")
        address = f"{f'[{host}]' if ':' in host else host}:{settings.get('port', 6379)}/{self.db}"
        self.name = f"{urlsplit(url).scheme}://{settings.get('path', address)}"
        """The URL without credentials and options."""
        size, info = self._connect(settings)
        self.size: int = size if isinstance(size, int) else 0
        """The number of keys in the Redis database when the import connected, or 0 if it is unknown."""
        self.info: dict[str, Any] = info if isinstance(info, dict) else {}
        """The reply to INFO at the start, which is empty if the server refuses the command."""
        self._first_connection = self._connections
        self._is_replica = self.info.get("role") == "slave"
        if refusal := _refusal(self.info):
            self.close()
            raise ConfigError(f"cannot import from {self.name}: {refusal}")

    def _connect(self, settings: dict[str, Any]) -> list[Any]:
        import redis

        self._errors = (redis.RedisError, OSError, UnicodeError, _Unavailable)
        self._temporary = (redis.exceptions.ClusterDownError, redis.exceptions.TryAgainError)
        commands = [("DBSIZE",), ("INFO",)]
        try:
            self._redis = redis.Redis.from_pool(redis.ConnectionPool(**settings, redis_connect_func=self._on_connect))
            try:
                return self._send(commands)
            except redis.AuthenticationError:
                raise
            except redis.ConnectionError:  # only one more attempt, so that a wrong address is reported at once
                return self._send(commands)
        except TypeError, ValueError, AttributeError:  # the message may quote a part of the URL
            raise ConfigError(f"redis-py does not accept the host or an option in the URL of {self.name}") from None
        except self._errors as error:
            advice = (
                "check the address, the password (in the URL or in REDISCLI_AUTH), and whether the server needs TLS"
                " (rediss://, with ?ssl_ca_certs=FILE)"
            )
            if re.search("closed by server|reset by peer|Broken pipe", str(error)):  # a proxy's response to DBSIZE
                advice += f"; {_PROXY}"
            raise ConfigError(f"cannot connect to {self.name}: {self.describe(error, advice)}") from None

    def _on_connect(self, connection: Any) -> None:
        """Set up a new connection and count it, so that a silent reconnect by redis-py can be detected."""
        self._connections += 1
        connection.on_connect()

    def cancel(self) -> None:
        """Make `run` give up instead of trying again."""
        self._cancelled.set()

    def close(self) -> None:
        """Close the connection."""
        self._redis.close()

    def run(self, commands: Iterable[tuple[Any, ...]]) -> list[Any]:
        """Send commands in one round trip. A command that Redis rejects has an exception as its reply.

        Raises InvalidRequest if the server stays unavailable, or may have been replaced.
        """
        commands = list(commands)
        give_up = None
        while commands:
            try:
                return self._run_once(commands)
            except self._errors as error:
                problem = self.describe(error)
            if give_up is None:
                give_up = time.monotonic() + self._retry_s
                self._note(f"the import waits for Redis, for up to {self._retry_s:g} s (--timeout): {problem}")
            if time.monotonic() >= give_up or self._cancelled.wait(PAUSE_S):
                raise self.unreadable(problem)
        return []

    def _run_once(self, commands: list[tuple[Any, ...]]) -> list[Any]:
        if "run_id" not in self.info:
            replies = self._send(commands)
            if self._connections != self._first_connection:
                raise self.unreadable(
                    "the connection was lost, and without a run_id in INFO it is unknown whether the same server has"
                    " answered again; grant the Redis user +info, or connect without a proxy"
                )
            return replies
        *replies, server, replication = self._send([*commands, ("INFO", "server"), ("INFO", "replication")])
        for reply in (server, replication):
            if isinstance(reply, Exception):
                raise reply
        if server.get("run_id") != self.info["run_id"]:
            raise self.unreadable(
                "Redis has restarted or failed over, or the address leads to several servers, so the listing of keys"
                " cannot continue; check that the server still has its data"
            )
        if refusal := _refusal(replication):
            raise _Unavailable(refusal)
        self._is_replica |= replication.get("role") == "slave"
        return replies

    def _send(self, commands: Iterable[tuple[Any, ...]]) -> list[Any]:
        pipeline = self._redis.pipeline(transaction=False)
        for command in commands:
            pipeline.execute_command(*command)
        replies = list(pipeline.execute(raise_on_error=False))
        for error in (reply for reply in replies if isinstance(reply, Exception)):
            if isinstance(error, self._temporary) or re.search("^BUSY |Link with MASTER is down", str(error)):
                raise error
        return replies

    def gaps(self) -> list[str]:
        """Return the reasons why this server cannot vouch for all the data, for example because it is a replica."""
        found = []
        if "run_id" not in self.info:
            found.append(
                "the server refuses INFO or reports no run_id, so it may be a replica, a shard or a proxy; grant the"
                " Redis user +info, or connect without a proxy"
            )
        if self._is_replica:
            found.append("the server is a replica, which may lack the latest writes; import from the primary")
        return found

    def unreadable(self, problem: str) -> InvalidRequest:
        """Return the error that ends the import because `problem` prevents reading from this server."""
        return InvalidRequest(f"cannot read from {self.name}: {problem}")

    def describe(self, error: Exception, advice: str = "") -> str:
        """Return an error's text with the password masked, followed by a known remedy or else by `advice`."""
        if isinstance(error, InvalidRequest | _Unavailable):
            return str(error)
        # Redis repeats the arguments of a command that it lacks.
        text = str(error).partition(", with args beginning")[0].rstrip(".")
        advice = next((cause for pattern, cause in _CAUSES.items() if re.search(pattern, text, re.IGNORECASE)), advice)
        if self._password:
            text = re.sub(rf"(?<!\w){re.escape(self._password)}(?!\w)", "***", text)
        return f"{text}; {advice}" if advice else text


def _refusal(info: dict[str, Any]) -> str:
    """Return why a server with this reply to INFO must not be read, or "" if it may."""
    primary = f"{info.get('master_host')}:{info.get('master_port')}"
    if "sentinel" in (info.get("redis_mode"), info.get("server_mode")):
        return "the server is a Sentinel, which has no keys; import from the primary that `SENTINEL MASTERS` names"
    if info.get("role") == "slave" and info.get("cluster_enabled"):
        return f"the server is a replica in a Redis Cluster; import from each primary, such as {primary}"
    if info.get("master_link_status", "up") != "up":
        return (
            f"the server is a replica without a link to its primary, so its data may be stale; import from {primary},"
            " or, if that server is lost, promote the replica with `REPLICAOF NO ONE`"
        )
    return ""


def _settings(url: str) -> dict[str, Any]:
    """Return redis-py's connection settings for a URL. Raises ConfigError."""
    if not url.lower().startswith(("redis://", "rediss://", "unix://")):
        raise ConfigError(_BAD_URL)
    try:
        from redis.connection import parse_url
    except ImportError as error:
        raise ConfigError("an import from a Redis URL needs redis-py; install it with `pip install redis`") from error
    try:
        parts = urlsplit(url)
        given = parse_url(url)
    except ValueError:  # the message may quote a part of the password
        raise ConfigError(_BAD_URL) from None
    # redis-py would take the start of a password with a slash for the host and port, and an invalid DB for 0.
    is_path_valid = parts.scheme == "unix" or re.fullmatch(r"/?\d*/?", parts.path)
    if not is_path_valid or parts.fragment or "@" in parts.path + parts.query:
        raise ConfigError(_BAD_URL)
    defaults = {"password": os.environ.get("REDISCLI_AUTH"), "socket_timeout": TIMEOUT_S}
    return {**defaults, **given, "decode_responses": False, "protocol": 2}  # these two determine the form of replies
