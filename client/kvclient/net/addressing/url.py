"""Connection URLs: `kvnode://[:TOKEN@]HOST[:PORT][,HOST[:PORT]...][/STORE][?OPTION=VALUE&...]`.

A URL without hosts, such as `kvnode:///cache`, takes whatever it does not state from KVNODE_URL, as libpq's URLs do.

In a malformed URL the token may be anywhere, so no error of this module quotes any part of its input, and none is
chained to an exception that does.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, TypeGuard, get_args
from urllib.parse import unquote

from kvclient.errors import InvalidRequest
from kvclient.net.addressing.addresses import Address, Seeds, parse_seeds
from kvclient.options import Concurrency, Consistency
from kvclient.units import ambiguity, parse_bytes, parse_seconds

VARIABLE: Final = "KVNODE_URL"
DEFAULT_PORT: Final = 7401
DEFAULT_ADDRESS: Final = f"127.0.0.1:{DEFAULT_PORT}"
FORM: Final = "kvnode://[:TOKEN@]HOST[:PORT][,HOST...][/STORE][?OPTION=VALUE&...]"

replaced_by_test: str | None = None
"""While a test has the fixture `kv_cluster`, the former value of KVNODE_URL, which is "" if it was not set."""

_SCHEME: Final = "kvnode://"
_HOST: Final = re.compile(r"(?:\[([0-9A-Fa-f:.]+(?:%[\w.-]+)?)\]|([\w.-]+))(?::([0-9]{1,5}))?")
_FLAGS: Final = {"true": True, "1": True, "false": False, "0": False}


@dataclass(frozen=True, slots=True)
class Url:
    """The parts of a connection URL."""

    seeds: Seeds
    store: str
    """The default store; empty if the URL names none."""
    options: Mapping[str, Any] = field(repr=False)
    """Keyword arguments of `connect`, including the token."""
    variable: str | None = field(default=None, repr=False, compare=False)
    """The value that KVNODE_URL had, if the caller has left the choice of the cluster to that variable."""

    @property
    def addresses(self) -> tuple[Address, ...]:
        """The addresses of the nodes."""
        return self.seeds.addresses


def from_environment() -> str:
    """Return the value of KVNODE_URL, or "" if it is not set."""
    return os.environ.get(VARIABLE, "").strip()


def is_url(where: object) -> TypeGuard[str]:
    """Return whether `where` is meant as a URL, valid or not, and must therefore be kept out of messages."""
    if not isinstance(where, str):
        return False
    return "://" in where or (not where.lower().endswith(".toml") and ("@" in where or "?" in where))


def locate(where: str | os.PathLike[str] | Iterable[str] | Url | None) -> Url:
    """Interpret the first argument of `connect`. Raises InvalidRequest or ConfigError."""
    if isinstance(where, Url):
        return where
    if where is None:
        variable = from_environment()
        return replace(locate(variable or DEFAULT_ADDRESS), variable=variable)
    return parse_url(where) if is_url(where) else Url(parse_seeds(where), "", {})


def own_options(text: str) -> Mapping[str, Any]:
    """Return the options that an address states itself, without those of KVNODE_URL. Raises InvalidRequest."""
    return _parse(text).options if is_url(text) else {}


def check_not_replaced(variable: str | None) -> None:
    """Keep a test from changing the developer's own cluster, through a client whose `Url` has this `variable`."""
    if variable is not None and variable == replaced_by_test != from_environment():
        raise InvalidRequest(
            "this client was created before the test, so it would connect to your own cluster instead of kv_cluster:"
            " create the client inside the test, or pass an address if it is meant for another cluster"
        )


def parse_url(text: str) -> Url:
    """Parse a connection URL, and complete it if it has no hosts. Raises InvalidRequest or ConfigError."""
    own = _parse(text)
    if own.addresses:
        return own
    if text.strip() == from_environment():
        raise _invalid(f"{VARIABLE} must name a host, because it has no other URL to take one from")
    try:
        base = locate(None)
    except InvalidRequest as error:
        raise InvalidRequest(f"a URL without hosts takes them from {VARIABLE}, which is unusable: {error}") from None
    # A token beside an inherited certificate, or the reverse, would leave open which user the client is.
    replaced = ("cert", "key") if "token" in own.options else ("token",) if "cert" in own.options else ()
    inherited = {name: value for name, value in base.options.items() if name not in replaced}
    return Url(base.seeds, own.store or base.store, {**inherited, **own.options}, base.variable)


def _parse(text: str) -> Url:
    text = text.strip()
    if text[: len(_SCHEME)].lower() != _SCHEME:
        raise _invalid("it does not start with kvnode://")
    user, at, rest = text[len(_SCHEME) :].rpartition("@")
    if at and (not user.startswith(":") or "@" in user):
        raise _invalid("only a colon and the token may come before the @, and any other @ must be written as %40")
    rest, _, query = rest.partition("?")
    hosts, _, store = rest.partition("/")
    if "#" in rest + query or "/" in store:
        raise _invalid("a # must be written as %23, and a / in the store's name as %2F")
    options = _parse_query(query)
    if user[1:]:
        if "token" in options:
            raise _invalid("it has a token both before the @ and as an option")
        options["token"] = unquote(user[1:])
    addresses = tuple(dict.fromkeys(map(_parse_host, hosts.split(",")))) if hosts else ()
    return Url(Seeds(addresses, ""), unquote(store), options)


def _invalid(reason: str) -> InvalidRequest:
    return InvalidRequest(f"invalid connection URL: {reason}; the form is {FORM}")


def _parse_host(text: str) -> Address:
    found = _HOST.fullmatch(text)
    if found is None or not 0 < (port := int(found[3] or DEFAULT_PORT)) < 1 << 16:
        raise _invalid("each host must be a name or an address (IPv6 in brackets), with a port from 1 to 65535 or none")
    return Address(found[1] or found[2], port)


def _parse_query(query: str) -> dict[str, Any]:
    options: dict[str, Any] = {}
    for pair in filter(None, query.split("&")):
        name, _, text = pair.partition("=")
        if name not in _OPTIONS:
            raise _invalid(f"it has an unknown option (the options are {', '.join(_OPTIONS)})")
        if name in options:
            raise _invalid(f"it has the option {name} twice")
        parse, expected = _OPTIONS[name]
        if (value := parse(unquote(text))) is None:
            misplaced = ", and a store must come before the ?" if "/" in text else ""
            raise _invalid(f"the option {name} must be {expected}{misplaced}{ambiguity(unquote(text))}")
        options[name] = value
    return options


_Option = tuple[Callable[[str], Any], str]
"""How to parse one URL option: a parser that returns None for invalid text, and a description of valid text."""


def _words(*words: str) -> _Option:
    return (lambda text: text if text in words else None), f"one of {', '.join(words)}"


def _or_word(option: _Option, word: str) -> _Option:
    return (lambda text: text if text == word else option[0](text)), f"{option[1]}, or {word}"


_TEXT: Final[_Option] = (lambda text: text or None), "given a value"
_FLAG: Final[_Option] = (lambda text: _FLAGS.get(text.lower())), "true or false"
_INTEGER: Final[_Option] = (lambda text: int(text) if re.fullmatch("[0-9]{1,18}", text) else None), "an integer"
_SECONDS: Final[_Option] = (
    (lambda text: float(text) if re.fullmatch(r"[0-9]*\.?[0-9]+", text) else parse_seconds(text)),
    "a number of seconds or a duration such as 12h",
)
_BYTES: Final[_Option] = (
    (lambda text: parse_bytes(f"{text}B" if text.isdigit() else text)),
    "an integer or a size such as 16MiB",
)
_OPTIONS: Final[dict[str, _Option]] = {
    "cluster": _TEXT,
    "ca": _TEXT,
    "cert": _TEXT,
    "key": _TEXT,
    "token": _TEXT,
    "zone": _TEXT,
    "consistency": _words(*get_args(Consistency)),
    "concurrency": _words(*get_args(Concurrency)),
    "r": _INTEGER,
    "w": _or_word(_INTEGER, "any"),
    "ttl": _or_word(_SECONDS, "never"),
    "timeout": _SECONDS,
    "exactly_once": _FLAG,
    "max_age": _SECONDS,
    "cache_bytes_max": _BYTES,
    "connect_timeout": _SECONDS,
    "fail_fast_after": _or_word(_SECONDS, "off"),
    "tracing": _or_word(_FLAG, "keys"),
}
