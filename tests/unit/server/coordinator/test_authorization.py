"""Every type of request is authorized (S6)."""

from __future__ import annotations

from typing import Any

import msgpack  # type: ignore[import-untyped]
import pytest
from support.world import Call, World

from kvclient.wire import codes
from kvclient.wire.integers import INTEGER_MIN, operand_pack
from kvnode.core import ring_description
from kvnode.core.acl import User, make_user
from kvnode.core.quorum import Quorums
from kvnode.server import messages as m
from kvnode.server.coordinator.authorization import Authorizer
from kvnode.server.security.audit import Audit

NAME = b"orders\0eu-1"
REQUESTS = [
    m.Get(1, NAME, 1, 1, 5000, 0),
    m.SessionGet(1, NAME, b"", 5000, 0),
    m.Watch(1, NAME, b"", 5000),
    m.WatchPrefix(1, NAME, 1, 0, 5000),
    m.GetMany(1, [NAME], 1, 0, 1000),
    m.ReadVersions(1, NAME, 1, ["eu-1"]),
    m.Explain(1, NAME),
    m.Mutate(1, NAME, b"session1", 1, 1, 1, 1, 5001, m.PUT, 0, "", b"\0x", 0, 0),
    m.Mutate(1, NAME, b"session1", 1, 1, 1, 1, 5001, m.ADD, 0, "", bytes(17), 0, 0),
    m.Write(1, NAME, 1, 5000, b"\0x", 0, b"", b""),
    m.GetTimestamp(1, NAME, 5000, b""),
    m.GetQuorumTimestamp(1, NAME, 5000, b"", 2),
    m.Merge(1, NAME, 1, 5000, m.ADD, b"x", 0, b""),
    m.Scan(1, "orders", "", [0], "", 10, 0),
    m.Scan(1, "", "", [0], "", 10, 0),
    m.AntiEntropyRequest(1, 1, ""),
    m.CompactionRequest(1, 1),
    m.RecordRestore(1, 1),
    m.UsageRequest(1, "orders", []),
    m.TakeSnapshot(1, 1, 70),
    m.KeepSnapshot(1, 1, 1),
    m.ReadSnapshot(1, 1, b"", b"\xff", 10),
    m.TakeMarkedSnapshot(1, 1, 70, 1, 0),
    m.ListChanges(1, 1, 0),
    m.LookUpRows(1, 1, [b"key"]),
    m.ChangeMembership(1, "leave", "n1", "", 0, b""),
    m.Status(1),
    m.ListClients(1, 0, 0),
]
FOR_ANY_USER = m.Status | m.ListClients
WRITES = {m.Mutate, m.Write, m.GetTimestamp, m.GetQuorumTimestamp, m.Merge}
ADMINS = {
    m.RecordRestore,
    m.TakeSnapshot,
    m.KeepSnapshot,
    m.ReadSnapshot,
    m.TakeMarkedSnapshot,
    m.ListChanges,
    m.LookUpRows,
    m.CompactionRequest,
    m.AntiEntropyRequest,
    m.ChangeMembership,
}


def error_code(world: World, user: User | None, request: Any) -> str:
    """Send a request as `user`, and return its error code, or "" if it has not failed."""
    call = Call(1, user=user)
    world.hosts[0].node.on_batch(call, [request])
    return call.code if call.reply else ""


@pytest.mark.parametrize("request_", REQUESTS, ids=lambda request: type(request).__name__)
def test_the_backup_permission_allows_only_snapshots(request_: Any) -> None:
    """S16."""
    is_denied = error_code(World(), make_user("cron", [("backup", "", "")]), request_) == codes.DENIED
    allowed = m.TakeSnapshot | m.KeepSnapshot | m.ReadSnapshot | m.ListChanges | m.LookUpRows | FOR_ANY_USER
    assert is_denied != isinstance(request_, allowed)


def test_the_sample_requests_cover_every_request_type() -> None:
    assert {type(request) for request in REQUESTS} == set(m.CLIENT_REQUESTS) - {m.CancelWatch}  # it names no key


@pytest.mark.parametrize("request_", REQUESTS, ids=lambda request: type(request).__name__)
def test_each_request_type_needs_its_permission_and_status_needs_none(request_: Any) -> None:
    world = World()
    assert (error_code(world, make_user("guest", []), request_) == codes.DENIED) != isinstance(request_, FOR_ANY_USER)
    reader = make_user("reader", [("read", "orders", "")])
    is_more = type(request_) in WRITES | ADMINS or (type(request_) is m.Scan and not request_.store)
    assert (error_code(world, reader, request_) == codes.DENIED) == is_more
    for unrestricted in (make_user("admin", [("admin", "", "")]), None):
        assert error_code(world, unrestricted, request_) != codes.DENIED


@pytest.mark.parametrize(("action", "content"), [(m.TOUCH, b""), (m.PUT_KEEP_TTL, b"\0x")])
def test_partial_updates_need_the_write_permission(action: int, content: bytes) -> None:
    world, request = World(), m.Mutate(1, NAME, b"session1", 1, 1, 1, 1, 5001, action, 0, "", content, 0, 0)
    assert error_code(world, make_user("reader", [("read", "orders", "")]), request) == codes.DENIED
    assert error_code(world, make_user("writer", [("write", "orders", "")]), request) != codes.DENIED


def test_a_read_of_many_keys_needs_the_permission_for_each() -> None:
    request = m.GetMany(1, [NAME, b"orders\0us-1", NAME], 1, 0, 1000)
    assert error_code(World(), make_user("reader", [("read", "orders", "eu-")]), request) == codes.DENIED


def atomic(*parts: tuple[bytes, int]) -> m.Mutate:
    """Return a multi-key transaction with one (name, action) pair per key."""
    packed = [[name, 1, msgpack.packb([[action, 0, "", b"\0x", 0]])] for name, action in parts]
    content = msgpack.packb([0, packed])
    return m.Mutate(1, parts[0][0], b"session1", 1, 1, 1, 1, 5001, m.ATOMIC, 0, "", content, 0, 0)


@pytest.mark.parametrize(
    ("parts", "may"),
    [
        (((NAME, m.PUT), (b"orders\0eu-2", m.DELETE)), True),
        (((NAME, m.PUT), (b"users\0ada", m.KEEP)), True),
        (((b"users\0ada", m.KEEP), (b"users\0bob", m.KEEP)), True),  # a locked read (R58)
        (((NAME, m.PUT), (b"users\0ada", m.PUT)), False),
        (((NAME, m.PUT), (b"orders\0us-1", m.KEEP)), False),
        (((NAME, m.PUT), (b"orders\0us-1", m.PUT)), False),
        (((b"users\0ada", m.KEEP), (NAME, m.PUT)), True),
    ],
)
def test_a_transaction_needs_a_permission_for_each_key(parts: tuple[tuple[bytes, int], ...], may: bool) -> None:
    user = make_user("shop", [("write", "orders", "eu-"), ("read", "users", "")])
    assert (error_code(World(), user, atomic(*parts)) != codes.DENIED) == may


@pytest.mark.parametrize("content", [b"", b"\xc1", b"\x90", b"\x92\x00\x90", msgpack.packb([0, [[5, 1, b"\x90"]]])])
def test_a_malformed_transaction_is_denied(content: bytes) -> None:
    mutate = m.Mutate(1, NAME, b"session1", 1, 1, 1, 1, 5001, m.ATOMIC, 0, "", content, 0, 0)
    assert error_code(World(), make_user("writer", [("write", "orders", "")]), mutate) == codes.DENIED


def test_an_unknown_action_requires_admin() -> None:
    """It may affect more keys than the one that is checked."""
    mutate = m.Mutate(1, NAME, b"session1", 1, 1, 1, 1, 5001, 99, 0, "", b"", 0, 0)
    assert error_code(World(), make_user("writer", [("write", "orders", "")]), mutate) == codes.DENIED
    assert error_code(World(), make_user("admin", [("admin", "", "")]), mutate) == "invalid-request"


def test_a_denial_is_final_only_for_the_first_attempt() -> None:
    """R21: earlier attempts may have arrived before the permission was revoked."""
    world = World()
    for attempt in (1, 2):
        call = Call(1, user=make_user("guest", []))
        mutate = m.Mutate(1, NAME, b"session1", 1, attempt, 1, 1, 5001, m.PUT, 0, "", b"\0x", 0, 0)
        world.hosts[0].node.on_batch(call, [mutate])
        assert call.refusal == ("denied", "not applied", int(attempt == 1))
        assert call.reply.text == 'user "guest" may not write "eu-1" of store "orders"'


@pytest.mark.parametrize(("amount", "ttl_ms", "may"), [(1, 0, True), (-1, 0, False), (2**62, 0, False), (1, 5, False)])
def test_a_lock_user_may_only_increment_the_token_counter_by_one(amount: int, ttl_ms: int, may: bool) -> None:
    """R81: the locks of other users share the counter."""
    operand = operand_pack(amount, INTEGER_MIN)
    add = m.Mutate(1, b"orders\0lock-tokens", b"session1", 1, 1, 1, 1, 5001, m.ADD, 0, "", operand, ttl_ms, 0)
    assert (error_code(World(), make_user("shop", [("write", "orders", "eu-")]), add) != codes.DENIED) == may


def test_the_audit_log_records_admin_requests_but_not_dry_runs(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """S12"""
    caplog.set_level("INFO", "kvnode.audit")
    for request in (
        m.AntiEntropyRequest(1, 1, "orders"),
        *(m.ChangeMembership(1, "leave", "n9", "", how, b"") for how in (m.CHANGE_DRY_RUN, 0)),
    ):
        error_code(World(), make_user("admin", [("admin", "", "")]), request)
    repair, change = (record.audit for record in caplog.records if hasattr(record, "audit"))
    assert (repair["store"], change["what"], change["of"]) == ("orders", "leave", "n9")


def test_the_audit_log_names_the_kind_of_each_write(caplog: pytest.LogCaptureFixture) -> None:
    """S12"""
    caplog.set_level("INFO", "kvnode.audit")
    actions = (m.PUT, m.PUT_KEEP_TTL, m.DELETE, m.TOUCH, m.ADD, m.TRANSACT)
    parts = [[name, 1, msgpack.packb([[m.DELETE, 0, "", b"", 0]])] for name in (NAME, b"orders\0eu-2")]
    requests = [
        *(m.Mutate(1, NAME, b"session1", 1, 1, 1, 1, 5001, action, 0, "", b"", 0, 0) for action in actions),
        m.Mutate(1, NAME, b"session1", 1, 1, 1, 1, 5001, m.ATOMIC, 0, "", msgpack.packb([1, parts]), 0, 0),
        *(m.Write(1, NAME, 1, 5000, content, 0, b"", b"") for content in (b"\0x", b"")),
        *(m.Merge(1, NAME, 1, 5000, action, b"x", 0, b"") for action in (m.REMOVE, 99)),
        m.GetTimestamp(1, NAME, 5000, b""),
        m.Get(1, NAME, 1, 1, 5000, 0),
    ]
    authorizer, user = Authorizer(Audit("writes", float)), make_user("shop", [("write", "orders", "")])
    for request in requests:
        assert not authorizer.refusal(Call(1, user=user), user, request)
    events = [record.audit for record in caplog.records]
    assert [event.pop("operation") for event in events] == [
        *("put", "put", "delete", "touch", "add", "transaction", "transaction", "transaction"),
        *("put", "delete", "remove", "invalid", "timestamp"),
    ]
    assert events[0] == {"event": "write", "user": "shop", "address": "127.0.0.1", "store": "orders", "key": "eu-1"}


@pytest.mark.parametrize("is_changing", [False, True])
def test_the_description_of_the_ring_names_only_the_stores_that_the_user_sees(is_changing: bool) -> None:
    epoch = World().hosts[0].node.view.membership
    sizes = epoch.ring.stores["default"]
    epoch = epoch._replace(ring=epoch.ring._replace(stores={"default": sizes, "orders": sizes, "merger": sizes}))
    if is_changing:
        epoch = epoch._replace(next=epoch.ring._replace(stores={**epoch.ring.stores, "merger": Quorums(1, 1, 1)}))
    for rule, is_named in ((("read", "orders", "eu-"), False), (("backup", "", ""), True)):
        reply = ring_description.describe(epoch, (), epoch.addresses, make_user("shop", [rule]))
        assert ("merger" in str(reply), {"default", "orders"} <= reply["stores"].keys()) == (is_named, True)
