"""Temporary replacement of attributes, so that the simulator runs without pytest."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any
from unittest import mock


class Patcher(ExitStack):
    """A context manager that undoes its replacements on exit."""

    def setattr(self, target: Any, *arguments: Any) -> None:
        """Replace an attribute: `setattr(owner, "name", value)` or `setattr("package.module.name", value)`.

        Raises:
            AttributeError: The attribute does not exist, for example because it was renamed.
        """
        self.enter_context((mock.patch if isinstance(target, str) else mock.patch.object)(target, *arguments))
