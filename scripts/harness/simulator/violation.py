"""The exception that a failed simulator check raises."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NoReturn


class Violation(AssertionError):
    """A failed correctness check.

    `check` names the check and is the same for every occurrence of the same bug. The message gives the details, and
    `evidence` holds optional supporting lines.
    """

    def __init__(self, check: str, text: str, evidence: Iterable[str] = ()) -> None:
        super().__init__(f"{check}: {text}")
        self.check = check
        self.evidence = tuple(evidence)


def fail_check(check: str, text: str, evidence: Iterable[str] = ()) -> NoReturn:
    """Raise a Violation of the check named `check`."""
    raise Violation(check, text, evidence)
