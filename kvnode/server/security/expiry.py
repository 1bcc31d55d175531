"""When a certificate counts as expiring. Warnings and `kvnode certs` share these rules, so a renewal ends a warning."""

from __future__ import annotations

from typing import Final

DAY_S: Final = 86_400
ALERT_S: Final = 14 * DAY_S
"""How long before an expiry the alert KvnodeCertificateExpiring fires."""


def is_old(begins_s: float, ends_s: float, now_s: float) -> bool:
    """Return whether less than a third of the validity period remains."""
    return ends_s - now_s < (ends_s - begins_s) / 3


def ends_soon(begins_s: float, ends_s: float, now_s: float) -> bool:
    """Return whether a certificate is old, or so short-lived that the alert fires earlier."""
    return is_old(begins_s, ends_s, now_s) or ends_s - now_s < ALERT_S
