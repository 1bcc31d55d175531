"""Validate TOML tables against dataclasses whose fields declare their types and bounds.

A field declared with `integer`, `number`, `choice` or `text` keeps its default and its bounds in one place.
`read_table` iterates over the fields, so a new key is validated, documented and serialized without further code.
`tables` declares the keys, and `cluster` the constraints between them.
"""

from __future__ import annotations

import difflib
import json
import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import MISSING, Field, dataclass, field, fields, is_dataclass
from enum import Enum
from typing import Any, TypedDict, Unpack

from kvclient import units
from kvclient.errors import ConfigError
from kvclient.wire.handshake import MIN_VERSION
from kvclient.wire.values import STORE_BYTES_MAX

_SPEC = "spec"
NAME = re.compile(r"[A-Za-z0-9._-]+")
"""Pattern for node and user names."""
_UNITS: dict[str, tuple[Callable[[str], float | None], str]] = {
    "bytes": (units.parse_bytes, 'a size such as "512 MiB" or "100MB"'),
    "seconds": (units.parse_seconds, 'a duration such as "30s" or "12h"'),
    "milliseconds": (units.parse_milliseconds, 'a duration such as "500ms"'),
}
"""For each unit of a field, the function that converts a string to that unit, and a description of such strings."""


class AppliedBy(Enum):
    """What makes an edit of a setting take effect. Each value completes the sentence "An edit needs ..."."""

    RELOAD = "`kvnode apply` or a reload"
    APPLY = "`kvnode apply`"
    RESTART = "a restart"
    MOVE = "a move of the data while the nodes are stopped"
    REBUILD = "a rebuild of each node with `kvnode replace`"
    NEW_CLUSTER = "a new cluster"


@dataclass(frozen=True, slots=True)
class Spec:
    """The type, the bounds or choices, and the unit of a configuration field."""

    kind: type
    low: float = 0
    high: float = 0
    choices: tuple[str, ...] = ()
    unit: str = ""
    key: str = ""
    """The key in the file, if it differs from the field's name."""
    allows_zero: bool = False
    """Whether 0 is accepted although it is below `low`."""
    word: str = ""
    """A string that is accepted in place of a number, if there is one."""
    since: int = 0
    """The feature version (`VERSION`) that added the setting.

    While the previous release lacks the setting, it is written only where it is used (R197). After that, only a store
    setting needs `since`, because backups from before that version lack it.
    """
    is_inherited: bool = True
    """Whether other stores take the value from [stores.default]."""
    applied_by: AppliedBy | None = None
    """What applies an edit, if that is not what is usual for the table (`tables.usually_applied_by`)."""

    def expected(self) -> str:
        """Describe the accepted values, for error messages."""
        if self.choices:
            return " or ".join(f'"{choice}"' for choice in self.choices)
        if self.kind is bool:
            return "true or false"
        if self.kind is tuple:
            return f"an array of at most {self.high:.16g} strings"
        bounds = f"{self.low:.16g} to {self.high:.16g}"
        if self.kind is str:
            return f"a string of {bounds} characters"
        what = {int: "an integer", float: "a number"}[self.kind]
        zero = "0, or " if self.allows_zero else ""
        other = f'"{self.word}", or ' if self.word else zero
        return f"{other}{what} from {bounds} {self.unit}".rstrip()

    def convert(self, value: object) -> object:
        """Convert a value from the file to a number where possible, and otherwise return it unchanged.

        A string with a unit becomes a number in the field's unit. In an integer field, a float such as 3.0 becomes an
        integer.
        """
        if isinstance(value, str) and self.unit in _UNITS and (number := _UNITS[self.unit][0](value)) is not None:
            value = number
        return int(value) if self.kind is int and isinstance(value, float) and value.is_integer() else value

    def accepts_type(self, value: object) -> bool:
        """Return whether `value` has the field's type. A boolean is not an integer, but an integer is a valid float."""
        if self.kind is tuple:
            return isinstance(value, list) and all(isinstance(one, str) for one in value)
        return type(value) is self.kind or (self.kind is float and type(value) is int)

    def accepts(self, value: Any) -> bool:
        """Return whether a value of the right type is within the bounds or among the choices. NaN is rejected."""
        if self.choices:
            return value in self.choices
        if self.word and value == self.word:
            return True
        if self.allows_zero and value == 0:
            return True
        return self.low <= (len(value) if self.kind in (str, tuple) else value) <= self.high


class Options(TypedDict, total=False):
    """The fields of `Spec` that every kind of declaration accepts."""

    key: str
    since: int
    is_inherited: bool
    applied_by: AppliedBy


def integer(default: int, low: int, high: int, unit: str = "", **options: Unpack[Options]) -> Any:
    """Declare an integer field with inclusive bounds."""
    return field(default=default, metadata={_SPEC: Spec(int, low, high, unit=unit, **options)})


def optional_integer(low: int, high: int, unit: str = "", **options: Unpack[Options]) -> Any:
    """Declare an integer field with inclusive bounds, whose default 0 means that it is not set."""
    return field(default=0, metadata={_SPEC: Spec(int, low, high, unit=unit, allows_zero=True, **options)})


def word_or_integer(word: str, low: int, high: int, **options: Unpack[Options]) -> Any:
    """Declare a field that holds an integer with inclusive bounds, or else its default, the string `word`."""
    return field(default=word, metadata={_SPEC: Spec(int, low, high, word=word, **options)})


def number(default: float, low: float, high: float, unit: str = "", **options: Unpack[Options]) -> Any:
    """Declare a float field with inclusive bounds. An integer in the file is also accepted."""
    return field(default=default, metadata={_SPEC: Spec(float, low, high, unit=unit, **options)})


def flag(**options: Unpack[Options]) -> Any:
    """Declare a boolean field, which is false by default."""
    return field(default=False, metadata={_SPEC: Spec(bool, 0, 1, **options)})


def choice(default: str, *others: str, **options: Unpack[Options]) -> Any:
    """Declare a string field with a fixed set of values, the first of which is the default."""
    return field(default=default, metadata={_SPEC: Spec(str, choices=(default, *others), **options)})


def text(low: int, high: int, default: Any = MISSING, **options: Unpack[Options]) -> Any:
    """Declare a string field of `low` to `high` characters; without a default the key is required."""
    return field(default=default, metadata={_SPEC: Spec(str, low, high, **options)})


def texts(most: int, **options: Unpack[Options]) -> Any:
    """Declare a field with at most `most` strings, which is empty by default."""
    return field(default=(), metadata={_SPEC: Spec(tuple, 0, most, **options)})


def port(default: Any = MISSING, **options: Unpack[Options]) -> Any:
    """Declare a TCP port; without a default the key is required."""
    return integer(default, 1, 65535, **options)


def table_fields(table: type) -> dict[str, tuple[Field[Any], Spec]]:
    """Return the fields of a dataclass that a file may set, with their specs, by key in the file."""
    found = {}
    for item in fields(table):
        spec = item.metadata.get(_SPEC)
        if spec is not None:
            found[spec.key or item.name] = (item, spec)
    return found


def to_table(settings: object) -> dict[str, Any]:
    """Return the values of a table's dataclass, by key in the file."""
    return {key: getattr(settings, item.name) for key, (item, _) in table_fields(type(settings)).items()}


def newer_defaults(table: type, version: int = 0) -> dict[str, Any]:
    """Return the defaults of the settings that were added to `table` after the feature version `version`."""
    return {key: item.default for key, (item, spec) in table_fields(table).items() if spec.since > version}


def without_unused(table: type, values: Mapping[str, Any]) -> dict[str, Any]:
    """Return `values` without the settings that the previous release lacks, if they have their defaults (R197)."""
    unused = newer_defaults(table, MIN_VERSION)
    return {key: value for key, value in values.items() if value != unused.get(key, MISSING)}


def used_keys(settings: object) -> dict[str, Any]:
    """Return the keys and values that a cluster file states for a table's dataclass. See `without_unused`."""
    return without_unused(type(settings), to_table(settings))


def format_table(heading: str, values: Mapping[str, Any]) -> str:
    """Format a table as TOML."""
    return "\n".join([heading, *(f"{key} = {format_value(value)}" for key, value in values.items())])


def format_value(value: object) -> str:
    """Format the value of a setting as TOML."""
    if isinstance(value, str):  # JSON string escapes are valid TOML, but TOML also requires DEL to be escaped
        return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
    if isinstance(value, bool):
        return json.dumps(value)
    if is_dataclass(value):
        return f"{{ {', '.join(f'{key} = {format_value(each)}' for key, each in vars(value).items())} }}"
    if isinstance(value, tuple):
        return f"[{', '.join(map(format_value, value))}]"
    return repr(value)


def check_keys(raw: Mapping[str, Any], known: Iterable[str], where: str) -> None:
    """Raise ConfigError for the first unknown key in `raw`, suggesting the closest known key."""
    known = list(known)
    for key in raw:
        if key not in known:
            near = difflib.get_close_matches(key[:80], known, n=1, cutoff=0.5)
            hint = f'did you mean "{near[0]}"?' if near else "valid keys: " + ", ".join(known)
            raise ConfigError(f'{where}: unknown key "{key:.80}"; {hint}')


def check_mapping(raw: object, where: str) -> Mapping[str, Any]:
    """Return `raw` if it is a table; raise ConfigError otherwise."""
    if not isinstance(raw, Mapping):
        raise ConfigError(f"{where} is {_describe_value(raw)}; expected a table")
    return raw


def read_table(table: type, raw: object, where: str) -> dict[str, Any]:
    """Validate `raw` against the dataclass `table`, and return the values that it sets, by field name.

    Raises ConfigError if `raw` is not a table, lacks a required key, or has an unknown key, a wrong type or an
    out-of-range value. `where` names the table in that message.
    """
    known = table_fields(table)
    raw = check_mapping(raw, where)
    check_keys(raw, known, where)
    values: dict[str, Any] = {}
    for key, (item, spec) in known.items():
        if key in raw:
            values[item.name] = _checked(raw[key], spec, f"{where} {key}")
        elif item.default is MISSING:
            raise ConfigError(f"{where}: the key {key} is missing; expected {spec.expected()}")
    return values


def _checked(given: object, spec: Spec, where: str) -> Any:
    if spec.word and given == spec.word:
        return given
    value = spec.convert(given)
    if not spec.accepts_type(value):
        other = f", or {_UNITS[spec.unit][1]}" if spec.unit in _UNITS else ""
        if isinstance(given, str) and spec.unit in ("seconds", "milliseconds"):
            other += units.ambiguity(given)
        raise ConfigError(f"{where} = {_describe_value(given)}; expected {spec.expected()}{other}")
    if not spec.accepts(value):
        verb = "is not one of the choices" if spec.choices else "is out of bounds"
        raise ConfigError(f"{where} = {_describe_value(given)} {verb}; expected {spec.expected()}")
    return spec.kind(value)


def _describe_value(value: object) -> str:
    if isinstance(value, bool):
        return f"{str(value).lower()} (a boolean)"
    names = {int: "an integer", float: "a number", str: "a string", list: "an array", dict: "a table"}
    formatted = f'"{value}"' if isinstance(value, str) else f"{value}"
    return f"{formatted:.60} ({names.get(type(value), type(value).__name__)})"


def is_store(name: str) -> bool:
    """Return whether `name` is a valid store name."""
    return 1 <= len(name.encode()) <= STORE_BYTES_MAX and "\0" not in name


def first_duplicate(names: Iterable[str]) -> str | None:
    """Return the first name that occurs more than once, or None."""
    return next((name for name, times in Counter(names).items() if times > 1), None)
