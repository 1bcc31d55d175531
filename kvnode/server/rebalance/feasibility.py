"""Decide whether a membership change can finish with the nodes that are up, and name a remedy if it cannot (R39).

Suppose that a key is on n1, n2 and n3, and that n2 and n3 are lost. The replacement of n2 needs the data of both n1 and
n3 (R42), so it would wait forever, and would block the replacement of n3. It can finish once n3 is declared dead too.
Only the operator may declare that, because a node that is merely down can hold the last copy of a write.
"""

from __future__ import annotations

from collections.abc import Container

from kvnode.core import membership
from kvnode.core.membership import ChangeRejected, Epoch
from kvnode.server.cluster.view import changing_voters


def check_can_start(joint: Epoch, up: Container[str], repair_command: str) -> None:
    """Raise ChangeRejected unless the change in `joint` can finish with its new nodes and the members in `up`.

    `repair_command` is the requested command if that removes or replaces a lost node, and otherwise "".
    """
    _check_keys_keep_a_replica(joint)
    absent = [node for node in joint.ring.nodes if node.node_id not in joint.dead and node.id not in up]
    names = [node.id for node in absent]
    if _can_finish(joint, names):
        return
    if repair_command:
        action = "run"
        command = repair_command
        also_dead = names
    else:
        action = f"first start {names[0]} on an empty data directory and run"
        command = f"kvnode replace {names[0]}"
        also_dead = names[1:]
    command += "".join(f" --also-dead {name}" for name in also_dead)
    loss = membership.describe_loss(joint, tuple(node.node_id for node in absent))
    remedy = f"`{command} --accept-data-loss` ({loss})" if loss else f"`{command}`"
    raise ChangeRejected(f"the change {_describe_need(names)} {action} {remedy}")


def check_not_stuck(epoch: Epoch, up: Container[str]) -> None:
    """Raise ChangeRejected if a change is in progress, and waiting for it is futile with only the nodes in `up`."""
    absent = [node.id for node in epoch.live_nodes if node.id not in up]
    if epoch.is_joint and not _can_finish(epoch, absent):
        raise ChangeRejected(
            f"a membership change is in progress (ring {epoch.number}: {membership.describe(epoch)}), and"
            f" {_describe_need(absent)} first run `kvnode abort`"
        )


def _describe_need(absent: list[str]) -> str:
    verb, them, their = ("is", "it", "its") if len(absent) == 1 else ("are", "them", "their")
    return (
        f"cannot finish while {' and '.join(absent)} {verb} not responding; start {them}, or if {their} data is"
        " permanently lost,"
    )


def _can_finish(joint: Epoch, absent: list[str]) -> bool:
    """Return whether the conditions of R42 hold once all nodes except those in `absent` have streamed their data."""
    if not absent:
        return True
    names = [node.id for node in joint.live_nodes]
    changing = changing_voters(joint, names)
    complete = up = sum(1 << index for index, name in enumerate(names) if name not in absent)
    for voters in changing:
        if not voters.has_enough_sources(up) or voters.may_have_false_quorum(up):
            complete &= ~voters.joining  # a node reports itself as complete only once it has all of its partitions
    return all(voters.can_finish_change(complete) for voters in changing)


def _check_keys_keep_a_replica(joint: Epoch) -> None:
    """Raise ChangeRejected if keys would move from live replicas to nodes that are all declared dead."""
    dead = [role.node.id for role in membership.roles(joint) if role.state == "dead" and role.stays]
    names = [node.id for node in joint.live_nodes]
    if dead and any(voters.members and not voters.joining for voters in changing_voters(joint, names)):
        raise ChangeRejected(
            f"some keys would have replicas only on nodes that are declared dead ({', '.join(dead)}); first run"
            f" `kvnode replace {dead[0]}` or `kvnode leave {dead[0]} --dead`"
        )
