"""A mutant that disables hinted handoff and anti-entropy, which leaves only read repair.

Python imports this module at startup in every node that has this directory on its PYTHONPATH.
"""

from kvnode.server.coordinator.hints.handoff import Hints
from kvnode.server.repair.anti_entropy.initiator import AntiEntropy

# Assigning to a renamed attribute would succeed silently and leave repair enabled.
assert hasattr(AntiEntropy, "tick")
AntiEntropy.tick = lambda self, now_s: None
assert hasattr(Hints, "note")
Hints.note = lambda self, key, missing: None
