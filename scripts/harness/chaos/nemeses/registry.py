"""The registry of all nemeses by name. Importing the nemesis modules populates it."""

from __future__ import annotations

from scripts.harness.chaos.nemeses import certificates, disk, general, membership
from scripts.harness.chaos.nemeses.base import NEMESES

__all__ = ["NEMESES", "certificates", "disk", "general", "membership"]
