"""A planted mistake, for nodes that run with this directory on PYTHONPATH: they heal nothing without a read.

No hint is noted, and no trees are compared.  Python imports this by itself when it starts.
"""

from kvnode.coordinator.hints.handoff import Hints
from kvnode.repair.anti_entropy.initiator import AntiEntropy

AntiEntropy.tick = lambda self, now_s: None
Hints.note = lambda self, key, missing: None
