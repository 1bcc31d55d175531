"""A planted mistake, for nodes that run with this directory on PYTHONPATH: they heal nothing without a read.

No hint is noted, and no trees are compared.  Python imports this by itself when it starts.
"""

from kvnode.coordinator.hints.handoff import Hints
from kvnode.repair.anti_entropy.initiator import AntiEntropy

# Assigning to a renamed attribute would succeed silently and leave repair enabled.
assert hasattr(AntiEntropy, "tick")
AntiEntropy.tick = lambda self, now_s: None
assert hasattr(Hints, "note")
Hints.note = lambda self, key, missing: None
