"""The lookup of a socket's owner, and the check that admits only the own account and root (S17)."""

from __future__ import annotations

import asyncio
import errno
import os
import select
import socket
import struct
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import psutil
import pytest
from support.accounts import OTHER_UID, UNPRIVILEGED_UID, needs_ipv6
from support.skips import needs_root

from kvclient.net.addressing import socket_owners
from kvclient.net.addressing.socket_owners import CLOSED, End, Lookup, ProcessSearch, ask_kernel, parse_end, read_tables
from kvnode.util import accounts, system
from kvnode.util.accounts import CALLER_GONE, AccountCheck

linux = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
OF_LINUX = [pytest.param(ask_kernel, marks=linux), pytest.param(read_tables, marks=linux)]
LOOKUPS = [*OF_LINUX, pytest.param(ProcessSearch(), marks=pytest.mark.slow, id="ProcessSearch")]
CALLER, SERVER = ("127.0.0.1", 50000), ("127.0.0.1", 7401)


def family_of(host: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in host else socket.AF_INET


@contextmanager
def connected(
    listens_on: str = "127.0.0.1", dials: str = "127.0.0.1", user: int | None = None
) -> Iterator[tuple[socket.socket, socket.socket]]:
    """Yield the caller's socket, which belongs to `user`, and the server's."""
    own = os.geteuid()
    os.seteuid(own if user is None else user)
    try:
        caller = socket.socket(family_of(dials))
    finally:
        os.seteuid(own)
    with caller, socket.socket(family_of(listens_on)) as listener:
        listener.bind((listens_on, 0))
        listener.listen()
        caller.connect((dials, listener.getsockname()[1]))
        with listener.accept()[0] as accepted:
            yield caller, accepted


def ends_of(accepted: socket.socket) -> tuple[End, End]:
    return parse_end(*accepted.getpeername()[:2]), parse_end(*accepted.getsockname()[:2])


@pytest.mark.parametrize("lookup", LOOKUPS)
@pytest.mark.parametrize(
    ("listens_on", "dials"),
    [
        ("127.0.0.1", "127.0.0.1"),
        pytest.param("::1", "::1", marks=needs_ipv6),
        pytest.param("127.0.0.1", "::ffff:127.0.0.1", marks=needs_ipv6),  # as Java and gRPC connect
        pytest.param("::ffff:127.0.0.1", "127.0.0.1", marks=needs_ipv6),
    ],
)
def test_a_lookup_finds_the_caller_in_each_address_family(lookup: Lookup, listens_on: str, dials: str) -> None:
    with connected(listens_on, dials) as (_, accepted):
        assert lookup(*ends_of(accepted)) == os.geteuid()


@needs_root
@pytest.mark.parametrize("lookup", OF_LINUX)
def test_a_lookup_finds_the_callers_account_and_not_the_servers(lookup: Lookup) -> None:
    with connected(user=UNPRIVILEGED_UID) as (_, accepted):
        assert lookup(*ends_of(accepted)) == UNPRIVILEGED_UID


@pytest.mark.parametrize("lookup", OF_LINUX)
def test_a_closed_socket_is_not_taken_for_roots(lookup: Lookup) -> None:
    with connected() as (caller, accepted):
        caller.shutdown(socket.SHUT_WR)
        assert lookup(*ends_of(accepted)) == os.geteuid()
        caller.close()
        assert lookup(*ends_of(accepted)) == CLOSED


@pytest.mark.parametrize("lookup", LOOKUPS)
def test_a_listener_on_the_callers_port_is_not_taken_for_the_caller(lookup: Lookup) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        assert lookup(parse_end(*listener.getsockname()), parse_end(*SERVER)) is None


def test_a_mapped_address_in_the_form_of_macos_is_an_ipv4_address() -> None:
    assert parse_end("::127.0.0.1", 1) == parse_end("::7f00:1", 1) == parse_end("127.0.0.1", 1) != parse_end("::1", 1)


def without_netlink(*_: End) -> int:
    raise OSError(errno.EAFNOSUPPORT, os.strerror(errno.EAFNOSUPPORT))


@linux
def test_each_system_gets_the_lookup_that_works_there(monkeypatch: pytest.MonkeyPatch) -> None:
    assert socket_owners.find_lookup() is ask_kernel
    monkeypatch.setattr(socket_owners, "ask_kernel", without_netlink)
    assert socket_owners.find_lookup() is read_tables
    monkeypatch.setattr(socket_owners, "read_tables", lambda *_: None)  # the tables of WSL 1 are empty
    assert AccountCheck.for_this_system() is None
    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr(psutil, "pids", lambda: [os.getpid()])
    assert isinstance(socket_owners.find_lookup(), ProcessSearch)


def check_with(owner: int | None, **options: Any) -> AccountCheck:
    """Return a check that finds its own end of the connection, and `owner` at the caller's end."""
    return AccountCheck(lambda own, _: owner if own.port == CALLER[1] else os.geteuid(), "the remedy", **options)


@pytest.mark.parametrize(
    ("owner", "refused"), [(1000, ""), (0, ""), (OTHER_UID, f"user id {OTHER_UID}"), (None, "an unknown account")]
)
async def test_only_the_own_account_and_root_are_admitted(
    monkeypatch: pytest.MonkeyPatch, owner: int | None, refused: str
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert await check_with(owner).refusal(CALLER, SERVER) == (
        refused
        and f"this connection comes from {refused}, but a local cluster admits only the account that runs it (user id"
        " 1000); connect as that account, or the remedy"
    )


@pytest.mark.parametrize(("owner", "is_admitted"), [(None, True), (OTHER_UID, False), (CLOSED, False)])
async def test_under_wsl_only_a_caller_without_a_socket_is_windows(owner: int | None, is_admitted: bool) -> None:
    assert (await check_with(owner, admits_windows=True).refusal(CALLER, SERVER) == "") == is_admitted


@linux
async def test_under_wsl_a_caller_that_has_reset_its_connection_is_not_windows() -> None:
    with connected() as (caller, accepted):
        addresses = accepted.getpeername(), accepted.getsockname()
        caller.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        caller.close()
        select.select([accepted], [], [], 30)
        assert await AccountCheck(ask_kernel, "", admits_windows=True).refusal(*addresses) is CALLER_GONE


@linux
@pytest.mark.parametrize(
    ("release", "expected"),
    [("6.6.87.2-microsoft-standard-WSL2", True), ("4.4.0-26100-Microsoft", True), ("6.8.0-1021-azure", False)],
)
def test_wsl_is_known_by_its_kernel(monkeypatch: pytest.MonkeyPatch, release: str, expected: bool) -> None:
    monkeypatch.setattr(os, "uname", lambda: os.uname_result(("Linux", "host", release, "", "x86_64")))
    assert system.is_wsl() == expected


async def test_a_failed_lookup_admits_nobody() -> None:
    assert "cannot check which account" in await AccountCheck(without_netlink, "").refusal(CALLER, SERVER)


async def test_a_slow_lookup_leaves_the_loop_free_and_has_a_limited_queue(monkeypatch: pytest.MonkeyPatch) -> None:
    def slow(*_: End) -> int:
        assert may_finish.wait(30)
        return os.geteuid()

    may_finish = threading.Event()
    monkeypatch.setattr(accounts, "WAITING_MAX", 2)
    check = AccountCheck(slow, "")
    *waiting, excess = (check.refusal(CALLER, SERVER) for _ in range(3))
    assert "2 connections are waiting" in await excess
    may_finish.set()
    assert await asyncio.gather(*waiting) == ["", ""]
    assert await check.refusal(CALLER, SERVER) == ""
