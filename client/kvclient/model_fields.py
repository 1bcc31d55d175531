"""Carries the stored fields that a model does not know over to a changed value, as protobuf keeps unknown fields.

It is a three-way merge of decoded JSON. An older model, which lacks `address`, counts a visit:

    stored   {"visits": 1, "address": "London"}
    known    {"visits": 1}                        what the model writes for the stored value
    made     {"visits": 2}                        what it writes for the function's result
    result   {"visits": 2, "address": "London"}

An unknown field belongs to an object, and is removed with it. Only the whole value has an identity, which is its key.
An object inside it is recognized by its content, and by its name unless it is in a list. If an object with unknown
fields is gone and a similar one is new, the function may have changed or moved it, or replaced it by another: an
address with a new street may or may not have the old postcode. The merge then fails.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from copy import deepcopy
from typing import Any, Final, NamedTuple

import msgspec

Path = tuple[str | int, ...]
"""The names and indexes that lead to a part of a value."""
Rewrite = Callable[[Any], Any]
"""Returns the JSON that the model writes after it has read the given JSON. Raises ValueError if that is invalid."""
_PROBE: Final = "\0kvnode-probe"
"""A value that shows whether the model reads a field, because the model then rejects it or writes it again."""


class CannotCarry(Exception):
    """The unknown field at `path` of the stored value has no certain place in the new value."""

    def __init__(self, path: Path) -> None:
        super().__init__("value" + "".join(f"[{step!r}]" for step in path))


class _Field(NamedTuple):
    """A field that is stored, and that the model does not write."""

    stored_at: Path
    """The path of its object in the stored value."""
    known_at: Path
    """The path of its object in what the model writes. The model may reorder a list."""
    name: str
    value: Any


def carry_over(stored: Any, known: Any, made: Any, rewrite: Rewrite, *, is_same_class: bool) -> Any:
    """Return `made` with the fields of `stored` that the model does not read. Raises CannotCarry.

    `is_same_class` is False if the function has replaced the value by another member of a union.
    """
    fields = list(_unwritten(stored, known, (), ()))
    if not fields:
        return made

    def are_ignored(some: list[_Field]) -> bool:
        try:
            return bool(rewrite(_without(stored, some)) == known)
        except ValueError:
            return False

    places = _Places(known, made)
    # A field that the model reads under another name is written under its new one.
    fields = [field for field in _passing(fields, are_ignored) if places.has_place(field)]
    known_again = rewrite(stored)

    def is_in_same_object(field: _Field) -> bool:
        if not field.known_at:
            return is_same_class
        if any(isinstance(step, int) for step in field.known_at):  # a list's element was found by its content
            return True
        return _is_unchanged(_at(known, field.known_at), _at(known_again, field.known_at), places.object_of(field))

    doubtful = [field for field in fields if not is_in_same_object(field)]
    for field in doubtful:
        if not _is_read(stored, field, rewrite):  # a model that omits default values only seems not to know them
            raise CannotCarry((*field.stored_at, field.name))
    fields = [field for field in fields if field not in doubtful]
    expected = rewrite(made)

    def change_nothing(some: list[_Field]) -> bool:
        try:
            return bool(rewrite(places.made_with(some)) == expected)
        except ValueError as error:
            raise CannotCarry((*some[0].stored_at, some[0].name)) from error

    # Such a field looks ignored if it has its default value, but would still hide the function's change.
    return places.made_with(_passing(fields, change_nothing))


def _is_unchanged(known: Any, known_again: Any, made: Any) -> bool:
    """Return whether `made` equals `known`, apart from random defaults, in which two readings of a value differ."""
    if known == made:
        return True
    if isinstance(known, dict) and isinstance(known_again, dict) and isinstance(made, dict):
        are_unchanged = (_is_unchanged(known[name], known_again.get(name), made[name]) for name in known)
        return known.keys() == made.keys() and all(are_unchanged)
    if isinstance(known, list) and isinstance(known_again, list) and isinstance(made, list):
        are_unchanged = (_is_unchanged(*each) for each in zip(known, known_again, made, strict=True))
        return len(known) == len(known_again) == len(made) and all(are_unchanged)
    return not isinstance(known, dict | list) and bool(known != known_again)


def _is_read(stored: Any, field: _Field, rewrite: Rewrite) -> bool:
    """Return whether the model reads `field`, although it does not write it."""
    probed = deepcopy(stored)
    _at(probed, field.stored_at)[field.name] = [_PROBE]
    try:
        return msgspec.json.encode(_PROBE) in msgspec.json.encode(rewrite(probed))
    except ValueError:
        return True


def _passing(fields: list[_Field], passes: Callable[[list[_Field]], bool]) -> list[_Field]:
    """Return `fields` without those that make the test `passes` fail, which are found by bisection."""
    # A test that fails without any field proves nothing. The model then has a random value, or the time.
    if not fields or passes(fields) or not passes([]):
        return fields
    half = len(fields) // 2
    return _passing(fields[:half], passes) + _passing(fields[half:], passes) if half else []


def _unwritten(stored: Any, known: Any, stored_at: Path, known_at: Path) -> Iterator[_Field]:
    """Yield the fields of `stored`, at any depth, that `known` lacks. Raises CannotCarry."""
    if stored == known:
        return
    if isinstance(stored, dict) and isinstance(known, dict):
        for name, value in stored.items():
            if name in known:
                yield from _unwritten(value, known[name], (*stored_at, name), (*known_at, name))
            else:
                yield _Field(stored_at, known_at, name, value)
    elif isinstance(stored, list) and isinstance(known, list):
        if len(stored) == len(known) == 1:
            yield from _unwritten(stored[0], known[0], (*stored_at, 0), (*known_at, 0))
            return
        for at, element in enumerate(stored):
            if isinstance(element, dict | list) and (index := _read_as(element, known, (*stored_at, at))) is not None:
                yield from _unwritten(element, known[index], (*stored_at, at), (*known_at, index))


def _read_as(element: Any, known: list[Any], path: Path) -> int | None:
    """Return the index in `known` of the stored list's `element`, or None if it has no unknown field.

    The index differs from that in `path` if the model sorts the list, or reads it as a set. Raises CannotCarry.
    """
    at = path[-1]
    if isinstance(at, int) and at < len(known) and _agree(element, known[at]):
        return at
    indexes = [index for index, other in enumerate(known) if _agree(element, other)]
    if len(indexes) == 1:
        return indexes[0]
    for other in known:
        if type(other) is type(element) and next(_unwritten(element, other, path, ()), None) is None:
            return None
    if known:
        raise CannotCarry(path)
    return None


def _agree(stored: Any, known: Any) -> bool:
    """Return whether the two values are equal, apart from the fields that only one of them has."""
    if isinstance(stored, dict) and isinstance(known, dict):
        return all(_agree(value, known[name]) for name, value in stored.items() if name in known)
    if isinstance(stored, list) and isinstance(known, list):
        return len(stored) == len(known) and all(map(_agree, stored, known, strict=True))
    return bool(stored == known)


class _Places:
    """Says where each object of the value that the function got is in the value that it has made."""

    def __init__(self, known: Any, made: Any) -> None:
        self._known = known
        self._made = made
        self._paths: dict[Path, Path] = {}
        self._new_names: set[str] = set()
        """The names of the fields of all objects that are new in the function's value."""
        self._extended: set[Path] = set()
        """The paths in `known` of the lists in which the function has changed or added an object or a list."""
        self._match(known, made, (), ())

    def has_place(self, field: _Field) -> bool:
        """Return whether the function has neither set `field` nor removed its object. Raises CannotCarry."""
        if (path := self._paths.get(field.known_at)) is not None:
            return field.name not in _at(self._made, path)
        # A model that omits default values can write a changed element with none of its former names.
        at = field.known_at
        may_be_changed = any(at[:end] in self._extended for end in range(len(at)))
        if may_be_changed or not self._new_names.isdisjoint(_at(self._known, at)):
            raise CannotCarry((*field.stored_at, field.name))
        return False

    def object_of(self, field: _Field) -> Any:
        """Return the object of the function's value in which `field` has a place."""
        return _at(self._made, self._paths[field.known_at])

    def made_with(self, fields: list[_Field]) -> Any:
        """Return a copy of the function's value with `fields`, which must have a place in it."""
        value = deepcopy(self._made)
        for field in fields:
            _at(value, self._paths[field.known_at])[field.name] = field.value
        return value

    def _match(self, known: Any, made: Any, known_at: Path, made_at: Path) -> None:
        if isinstance(made, dict):
            if isinstance(known, dict):
                self._paths[known_at] = made_at
            else:
                self._new_names.update(made)
                known = {}
            for name, value in made.items():
                self._match(known.get(name), value, (*known_at, name), (*made_at, name))
        elif isinstance(made, list):
            origins = _origins(known if isinstance(known, list) else [], made)
            for at, element in enumerate(made):
                origin = origins.get(at)
                if origin is None and isinstance(known, list) and isinstance(element, dict | list):
                    self._extended.add(known_at)
                self._match(
                    None if origin is None else known[origin], element, (*known_at, origin or 0), (*made_at, at)
                )


def _origins(known: list[Any], made: list[Any]) -> dict[int, int]:
    """Map the index of each unchanged element of `made` to its index in `known`. Equal elements keep their order."""
    before = _indexes_by_content(known)
    origins: dict[int, int] = {}
    for content, indexes in _indexes_by_content(made).items():
        if len(indexes) >= len(before[content]):  # otherwise, any of several equal elements may have been removed
            origins.update(zip(indexes, before[content], strict=False))
    return origins


def _indexes_by_content(elements: list[Any]) -> defaultdict[bytes, list[int]]:
    indexes = defaultdict[bytes, list[int]](list)
    for at, element in enumerate(elements):
        indexes[msgspec.json.encode(element, order="sorted")].append(at)
    return indexes


def _without(stored: Any, fields: list[_Field]) -> Any:
    value = deepcopy(stored)
    for field in fields:
        del _at(value, field.stored_at)[field.name]
    return value


def _at(value: Any, path: Path) -> Any:
    for step in path:
        value = value[step]
    return value
