"""Protection against cross-site requests (CSRF) and DNS rebinding from a browser on the gateway's machine.

Any web page can send a simple POST to localhost without a CORS preflight. A page whose host name has been rebound to
127.0.0.1 can also read the responses. A page cannot forge `Sec-Fetch-Site`, `Origin` or `Host`, because the browser
sets them, so these headers identify such requests. They are rejected before the body is read, and the gateway never
sends CORS headers. Non-browser clients send neither `Sec-Fetch-Site` nor `Origin` and are unaffected. `X-Forwarded-*`
is ignored, because a page can send it to its own host.

A `Host` is trusted if an attacker cannot point it at this machine through public DNS:

- an IP address;
- a name without a dot (localhost, container names, /etc/hosts entries);
- a name that cannot be registered because it ends in .localhost, .localdomain or .internal (host.docker.internal);
- a name listed in the configuration.

An attacker who controls name resolution on the local network could still redirect a name without a dot; the API token
protects against that. `Host` is checked only if the gateway is reachable from this machine alone. Any other gateway
requires a token, which a page does not know. gRPC needs no such check: browsers do not use HTTP/2 without TLS, and over
TLS a page cannot send gRPC's headers.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Mapping
from urllib.parse import SplitResult, urlsplit

_OWN_SITES = (b"same-origin", b"none")
_DOCUMENT = (None, b"document")
_PORTS = {"http": 80, "https": 443}
_LOCAL_SUFFIXES = (".localhost", ".localdomain", ".internal")
_SETTING = "[gateway] allowed_hosts in cluster.toml"


class OriginCheck:
    """Detects requests that a browser sends on behalf of a page from another site."""

    def __init__(self, host: str, allowed_hosts: Iterable[str] = (), *, is_local: bool = True) -> None:
        """Create the check for a gateway.

        Args:
            host: The host on which the gateway listens.
            allowed_hosts: Other trusted names of the gateway. A name without a port matches any port.
            is_local: Whether the gateway is reachable only from this machine.
        """
        self._names = {host.lower(), *(name.lower() for name in allowed_hosts)}
        self._is_local = is_local
        self._known_host = b""
        """The last `Host` header that passed the check. It is cached because nearly all requests send the same one."""

    def rejection_reason(self, method: str, headers: Mapping[bytes, bytes]) -> str:
        """Return an error message if the request comes from another site's page, or "" if it is allowed."""
        site = headers.get(b"sec-fetch-site")
        if site is not None and site not in _OWN_SITES and not _is_navigation(method, headers):
            return (
                f"cross-site request rejected (Sec-Fetch-Site: {_quote(site)}): call the gateway from the site's"
                " server, or serve the page and the gateway from the same origin"
            )
        host = headers.get(b"host", b"")
        origin = headers.get(b"origin")
        if origin is not None and not self._is_own(origin, host):
            return (
                f"cross-origin request rejected: Origin {_quote(origin)} does not match Host {_quote(host)}; if the"
                f" gateway is behind your own proxy, add the page's host to {_SETTING}"
            )
        if self._is_local and host != self._known_host:
            if host and not self._is_known(host):
                return (
                    f"host {_quote(host)} is not allowed (DNS rebinding protection): use localhost or, if you own the"
                    f" name, add it to {_SETTING}"
                )
            self._known_host = host
        return ""

    def _is_own(self, origin: bytes, host: bytes) -> bool:
        """Return whether `origin` matches the request's `Host` header or one of the configured host names."""
        page = _split(origin.decode("latin-1"))
        target = _split("//" + host.decode("latin-1"))
        if page is None or target is None or page.scheme not in _PORTS or not page.hostname:
            return False
        default_port = _PORTS[page.scheme]
        is_same = (page.hostname, page.port or default_port) == (target.hostname, target.port or default_port)
        return is_same or self._is_named(page)

    def _is_known(self, host: bytes) -> bool:
        target = _split("//" + host.decode("latin-1"))
        if target is None or not target.hostname:
            return False
        name = target.hostname.rstrip(".")
        return "." not in name or name.endswith(_LOCAL_SUFFIXES) or _is_address(name) or self._is_named(target)

    def _is_named(self, where: SplitResult) -> bool:
        return where.hostname in self._names or where.netloc.lower() in self._names


def _is_navigation(method: str, headers: Mapping[bytes, bytes]) -> bool:
    """Return whether the request is a top-level GET navigation, whose response the linking page cannot read."""
    is_navigation = headers.get(b"sec-fetch-mode") == b"navigate" and headers.get(b"sec-fetch-dest") in _DOCUMENT
    return method == "GET" and is_navigation


def _split(url: str) -> SplitResult | None:
    """Split a URL into its parts, or return None if its host or port is invalid."""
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


def _quote(text: bytes) -> str:
    return repr(text[:80].decode("latin-1"))
