"""All nemeses, by name: `nemeses` and the modules `nemeses_of_*` enter them."""

from __future__ import annotations

from scripts.harness.chaos.nemeses import certificates, disk, general, membership
from scripts.harness.chaos.nemeses.base import NEMESES

__all__ = ["NEMESES", "certificates", "disk", "general", "membership"]
