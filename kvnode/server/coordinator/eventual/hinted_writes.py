"""A write with w="any" at a node that reaches none of the key's replicas: Dynamo's sloppy quorum (R28, R29).

This node knows of no strong write to the key, so it assigns a version as if the key were absent. A replica that has a
strong write therefore ignores the hinted one.
"""

from __future__ import annotations

from functools import partial

from kvclient.wire.values import NO_BASE_BALLOT
from kvnode.core.model.hlc import HybridClock
from kvnode.core.model.version import version_base_ballot, version_eventual, version_timestamp
from kvnode.server import messages as m
from kvnode.server.cluster.rpc import Inbox, Rpc, RpcTable, Steps
from kvnode.server.coordinator.eventual.write import EventualWrite
from kvnode.server.coordinator.hints.handoff import Hints
from kvnode.server.runtime import Runtime


class HintedWrites:
    """Keeps the writes of other nodes' keys as hints, until a replica returns."""

    def __init__(self, rpcs: RpcTable, hlc: HybridClock, hints: Hints, runtime: Runtime) -> None:
        self._rpcs = rpcs
        self._peers = rpcs.peers
        self._hlc = hlc
        self._hints = hints
        self._clock = runtime.clock

    def keep(self, write: EventualWrite) -> None:
        """Store a write as hints for its replicas, and reply once the hints are durable."""
        rpc = self._rpcs.begin(write.request)
        rpc.run(self._keep(rpc, write))

    def _keep(self, rpc: Rpc, write: EventualWrite) -> Steps:
        request = write.request
        placement = write.placement
        # The client has seen a strong write, which only a read could confirm.
        if version_base_ballot(write.token) > NO_BASE_BALLOT:
            request.fail_no_quorum(self._peers, placement, 1, is_write=True)
            return
        timestamp = self._hlc.issue(self._clock.wall_ms(), version_timestamp(write.token))
        version = version_eventual(NO_BASE_BALLOT, timestamp, self._hlc.writer)
        write.assign(version, is_absent=True)
        entry = write.entry
        is_synced = placement.store.durability == "fsync"
        rpc.renew(write.deadline_s)
        request.may_have_effect = True
        stored: Inbox[bool] = Inbox(rpc)
        if not self._hints.keep(write.key, placement.others, entry, sync=is_synced, callback=partial(stored.put, True)):
            request.fail_no_quorum(self._peers, placement, 1, is_write=True)
        elif (yield from stored.get_before_deadline()):
            request.reply(m.Applied(request.number, version, 0))
        else:
            request.reply_unknown()
