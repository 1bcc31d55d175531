"""All nemeses, by name: `nemeses` and the modules `nemeses_of_*` enter them."""

from __future__ import annotations

from scripts.havoc import nemeses, nemeses_of_certificates, nemeses_of_disks, nemeses_of_rings
from scripts.havoc.attack import NEMESES

__all__ = ["NEMESES", "nemeses", "nemeses_of_certificates", "nemeses_of_disks", "nemeses_of_rings"]
