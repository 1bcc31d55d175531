"""The registry of all nemeses by name. Importing the nemesis modules populates it."""

from __future__ import annotations

# The import order is the registration order, which determines the schedule that a seed produces.
from scripts.harness.chaos.nemeses import general, certificates, disk, membership, sick_node, large_calls  # isort: skip
from scripts.harness.chaos.nemeses.base import NEMESES

__all__ = ["NEMESES", "certificates", "disk", "general", "large_calls", "membership", "sick_node"]
