"""Print the messages of a scenario, and the replicas' rows before each step."""

from __future__ import annotations

from kvnode.core.model.dedup import has_write_intent
from kvnode.server import messages as m
from scripts.harness.search.scenario import Scenario
from scripts.harness.search.script import Step, format_line
from scripts.harness.simulator.notation import Notation, unbatched


def trace(scenario: Scenario) -> None:
    """Print what happens in `scenario` from now on. A held message appears when it is released."""
    world = scenario.cluster.world
    notation = Notation({host.node_id: host.name for host in world.hosts})
    keys = {row: key for key, row in scenario.cluster.row_keys.items()}

    def show(text: str) -> None:
        print(f"{world.now_ms:9.1f} {text}", flush=True)

    def on_step(step: Step) -> None:
        for key in scenario.cluster.start.keys:
            for node, row in scenario.cluster.rows(key).items():
                flags = "; settled" * row.settled + "; intent" * has_write_intent(row)
                show(f"  {key} on {node}: {notation.key_state(row)}{flags}")
        show(format_line(step))

    def on_message(link: str, message: m.Message) -> None:
        batches = (m.PrepareBatch, m.AcceptBatch, m.ReadBatch)
        for part in unbatched(message) if isinstance(message, batches) else [message]:
            show(f"    {link} {keys.get(getattr(part, 'key', b''), '-')} {notation.message(part)}")

    scenario.on_step, scenario.holds.on_message = on_step, on_message
    world.on_event = lambda kind, at_ms, *details: show(f"    {kind} {' '.join(details)}")
