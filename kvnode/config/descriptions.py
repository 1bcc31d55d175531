"""Describe the settings to users, from their declarations. The docstrings of fields exist only in the source code."""

from __future__ import annotations

import ast
import inspect
from dataclasses import MISSING
from itertools import pairwise
from typing import Any, NamedTuple

from kvnode.config.schema import Spec, table_fields
from kvnode.config.tables import usually_applied_by

INTRODUCTION = (
    "Unknown keys are rejected. Once the nodes have served, an edit takes effect as its table or setting says, and"
    " `kvnode join`, `leave` and `replace` change the nodes. For a local cluster, a restart means `kvnode down` and"
    " `kvnode up`.",
    'A path may start with "~" or "$HOME" for the home directory, unless it already exists under that literal name.'
    " Other variables are not expanded.",
    'A size is a number of bytes, or has a unit: "100MB" (kB, MB, GB, TB: powers of 1,000) or "512 MiB" (KiB, MiB, GiB,'
    " TiB: of 1,024). A duration is a number of seconds (milliseconds for a key that ends in _ms), or has units:"
    ' "500ms", "30s", "10m", "1h30m", "7d". There is no unit for months: "6M" is refused.',
)
"""The paragraphs that apply to all settings."""
_MULTIPLES = {
    "bytes": {" TiB": 1 << 40, " GiB": 1 << 30, " MiB": 1 << 20, " KiB": 1 << 10},
    "seconds": {"d": 86_400, "h": 3600, "m": 60, "s": 1},
    "milliseconds": {"ms": 1},
}


class Setting(NamedTuple):
    """One key of a table, as users see it."""

    spec: Spec
    is_required: bool
    default: Any
    """The default as a user would write it, or None if no value expresses it."""
    description: str

    @property
    def accepted(self) -> str:
        """The accepted values."""
        spec = self.spec
        if spec.unit not in _MULTIPLES:
            return spec.expected()
        return f"{'0, or ' if spec.allows_zero else ''}{_with_unit(spec.low, spec)} to {_with_unit(spec.high, spec)}"


def describe(table: type) -> dict[str, Setting]:
    """Return the settings of a table's dataclass, by key. Raises ValueError if one has no docstring."""
    docstrings = _docstrings(table)
    settings = {}
    for key, (item, spec) in table_fields(table).items():
        if item.name not in docstrings:
            raise ValueError(f"{table.__name__}.{item.name} has no description; put a docstring below the field")
        is_required = item.default is MISSING
        default = None if is_required or not spec.accepts(item.default) else _with_unit(item.default, spec)
        inheritance = "" if spec.is_inherited else " Other stores do not inherit it."
        edit = f" An edit needs {spec.applied_by.value}." if spec.applied_by else ""
        settings[key] = Setting(spec, is_required, default, docstrings[item.name] + inheritance + edit)
    return settings


def describe_edits(table: type) -> str:
    """Return the sentence that says what applies an edit of `table`."""
    has_exceptions = any(spec.applied_by for _, spec in table_fields(table).values())
    exceptions = ", unless the setting says otherwise" if has_exceptions else ""
    return f"An edit needs {usually_applied_by(table).value}{exceptions}."


def _docstrings(table: type) -> dict[str, str]:
    (definition,) = ast.parse(inspect.getsource(table)).body
    found = {}
    for statements in pairwise(ast.iter_child_nodes(definition)):
        match statements:
            case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                found[name] = " ".join(text.split())
    return found


def _with_unit(value: Any, spec: Spec) -> Any:
    """Return a size or a duration in the largest unit that divides it, and any other value unchanged."""
    if not value:
        return value
    for suffix, size in _MULTIPLES.get(spec.unit, {}).items():
        if value % size == 0:
            return f"{value // size:.0f}{suffix}"
    return f"{value * 1000:g}ms" if spec.unit == "seconds" else value
