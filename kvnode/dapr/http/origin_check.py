"""Web pages of others, which would use the gateway through the browser of somebody on this machine.

Any page may send requests to localhost: a plain POST asks nobody's leave, and a page whose own name has come to mean
127.0.0.1 (DNS rebinding) may read the answers too.  What it cannot choose are `Sec-Fetch-Site`, `Origin` and `Host`:
the browser writes them.

Decides: which requests come from such a page.  They are refused before anything is read or done, and no answer ever
allows another site to read it (CORS).  Programs send neither of the first two, and notice nothing.  `X-Forwarded-*`
says nothing here: a page may send that to its own name.  Leaves to others: the token (`http`), which programs need.

A Host is known if no stranger can make it mean this machine: an address, which no name service leads elsewhere; names
that nobody can register, which are those without a dot (localhost, containers, /etc/hosts) and those that end in
.localhost or .internal (host.docker.internal); and what the configuration names.  Who answers for names on the very
network of this machine could still lead one without a dot here: against him there is the token.  Only a gateway that
this machine alone can reach looks at it: others have a token, which no page knows.  gRPC needs none of this: no browser
speaks HTTP/2 without TLS, and with it no page can send gRPC's headers.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Mapping
from urllib.parse import SplitResult, urlsplit

_OWN_SITES = (b"same-origin", b"none")
_DOCUMENT = (None, b"document")
_PORTS = {"http": 80, "https": 443}
_ENDINGS = (".localhost", ".localdomain", ".internal")
_SETTING = "[gateway] allowed_hosts in cluster.toml"


class Browsers:
    """Which requests the pages of others have sent."""

    def __init__(self, host: str, allowed_hosts: Iterable[str] = (), *, is_local: bool = True) -> None:
        """`host`: where the gateway listens; `allowed_hosts`: more names for it, with a port or for any; `is_local`:
        only this machine can reach it."""
        self._names = {host.lower(), *(name.lower() for name in allowed_hosts)}
        self._is_local = is_local
        self._known_host = b""
        """The last Host that was looked at and is known: nearly all requests have the same."""

    def complaint(self, method: str, headers: Mapping[bytes, bytes]) -> str:
        """Return why a request is refused as that of a foreign page; "" if it is none."""
        site = headers.get(b"sec-fetch-site")
        if site is not None and site not in _OWN_SITES and not _follows_a_link(method, headers):
            return (
                f"a web page of another site may not use this gateway (Sec-Fetch-Site: {_shown(site)}): let its server"
                " call the gateway, or serve the page and the gateway under one name"
            )
        host = headers.get(b"host", b"")
        origin = headers.get(b"origin")
        if origin is not None and not self._is_own(origin, host):
            return (
                f"a web page of {_shown(origin)} may not use this gateway, which it calls {_shown(host)}: if a proxy of"
                f" yours stands between them, put the page's host into {_SETTING}"
            )
        if self._is_local and host != self._known_host:
            if host and not self._is_known(host):
                return (
                    f"{_shown(host)} is no name of this gateway: call it localhost, or put the name into {_SETTING} if"
                    " it is yours"
                )
            self._known_host = host
        return ""

    def _is_own(self, origin: bytes, host: bytes) -> bool:
        """Return whether a page was served under the name that it calls, or under one that the configuration names."""
        page, called = _split(origin.decode("latin-1")), _split("//" + host.decode("latin-1"))
        if page is None or called is None or page.scheme not in _PORTS or not page.hostname:
            return False
        usual = _PORTS[page.scheme]
        is_same = (page.hostname, page.port or usual) == (called.hostname, called.port or usual)
        return is_same or self._is_named(page)

    def _is_known(self, host: bytes) -> bool:
        called = _split("//" + host.decode("latin-1"))
        if called is None or not called.hostname:
            return False
        name = called.hostname.rstrip(".")
        return "." not in name or name.endswith(_ENDINGS) or _is_address(name) or self._is_named(called)

    def _is_named(self, where: SplitResult) -> bool:
        return where.hostname in self._names or where.netloc.lower() in self._names


def _follows_a_link(method: str, headers: Mapping[bytes, bytes]) -> bool:
    """Return whether somebody looks at the answer himself, in a window of its own: the page before sees nothing."""
    is_visit = headers.get(b"sec-fetch-mode") == b"navigate" and headers.get(b"sec-fetch-dest") in _DOCUMENT
    return method == "GET" and is_visit


def _split(url: str) -> SplitResult | None:
    """Return the parts of a URL; None if its host or port cannot be one."""
    try:
        parts = urlsplit(url)
        _ = parts.port
    except ValueError:
        return None
    return parts


def _is_address(name: str) -> bool:
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True


def _shown(text: bytes) -> str:
    return repr(text[:80].decode("latin-1"))
