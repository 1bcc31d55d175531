"""The Python API, read from signatures and Google-style docstrings with griffe."""

from __future__ import annotations

import inspect
import re
from collections.abc import Container, Iterator
from functools import cache
from textwrap import dedent

import griffe

import kvclient
from scripts.generators.reference.markdown import ROOT, code, definitions, prose

FIRST = ("connect", "Kv", "Session", "Store", "Item", "Transaction")
"""The names that lead a page; the others follow alphabetically."""
LINE_MAX = 80
_ALIASES = re.compile(r"\b(?:PutTtl|Seconds|Tracing)\b")
"""The type aliases of `kvclient.options` that are not public. Signatures show their definitions instead."""
_BASIC_CALLS = ("Store.get", "Store.put")
"""The calls that are described in full. The other methods of a store omit the arguments that they share with these."""
_OPTIONS = {"consistency", "concurrency", "r", "w", "timeout", "exactly_once", "max_age", "operation_id"}
"""The arguments whose types those methods omit too."""
_GENERAL_ERRORS = {"InvalidRequest", "KvError", "OutcomeUnknown"}
_CONVENTIONS = """\
`V` is the type of a store's values: its `model`, or else `Any`. An argument without a description or a type is the same
as in [`get`](#storeget) or [`put`](#storeput). [Store](#store) names the errors that every call can raise, and
[Errors](errors.md) describes them. The [pytest plugin](python-testing.md) has its own page."""
_BLOCKING_DIFFERENCES = """\
`kvclient.sync` has its own `connect`, `Kv`, `Session`, `Store`, `Transaction` and `Lock`. Leave out `async` and
`await`; scans and watches return plain iterators. The other differences are:

- The functions for `atomically` and `get_or_compute` are plain functions. They run on the caller's thread.
- The functions for `update` and `merge=` can run on the client's thread, so they must not block or call the client.
- If a lazy client cannot connect, the call raises `NotConnected` and the next call tries again.
- `connect` raises `ConfigError` if eventlet has patched threads.
- In a forked process, a session's first read of each key is strong."""


def client_page() -> Iterator[str]:
    """Yield the page of `kvclient` and `kvclient.sync`."""
    yield "# Python API"
    yield from description("kvclient")
    yield "## The blocking client"
    yield from description("kvclient.sync")
    yield _BLOCKING_DIFFERENCES
    yield "## Classes and functions"
    yield _CONVENTIONS
    yield from _module("kvclient", "kvnode.LocalCluster", "kvnode.History", "kvnode.HistoryReport")


def testing_page() -> Iterator[str]:
    """Yield the page of `kvclient.testing`."""
    yield "# Python API: the pytest plugin"
    yield from description("kvclient.testing")
    yield from _module("kvclient.testing")


def description(path: str) -> Iterator[str]:
    """Yield the docstring of the module or class with this dotted name."""
    yield from _docstring(_loader().modules_collection[path])


@cache
def _loader() -> griffe.GriffeLoader:
    loader = griffe.GriffeLoader(search_paths=[ROOT, ROOT / "client"], allow_inspection=False)
    for package in ("kvclient", "kvnode"):
        loader.load(package)
    return loader


def is_error(name: str) -> bool:
    """Return whether `kvclient` has an exception class of this name."""
    value = getattr(kvclient, name, None)
    return inspect.isclass(value) and issubclass(value, Exception)


def _module(path: str, *others: str) -> Iterator[str]:
    """Yield the public names of a module, followed by `others`, which are the paths of further classes."""
    module = _loader().modules_collection[path]
    defined = [name for name, member in module.members.items() if not member.is_alias and not member.is_attribute]
    names = [name for name in map(str, module.exports or defined) if name[0] != "_" and not is_error(name)]
    names.sort(key=lambda name: (FIRST.index(name) if name in FIRST else len(FIRST), name.lower()))
    yield "Contents: " + ", ".join(f"[{name}](#{name.lower().replace('.', '')})" for name in (*names, *others))
    for name in names:
        member = module[name]
        yield f"## {name}"
        if member.is_class:
            yield from _class(member, names)
        elif member.is_function:
            yield from _function(member)
        else:
            yield code(_expanded(f"{name} = {member.value}"), "python")
            yield from _docstring(member)
    for name in others:
        cls = _loader().modules_collection[name].final_target
        yield f"## {name}"
        if cls.name != "HistoryReport":  # only `History.check` constructs it
            yield code(_signature(cls.name, cls.parameters, ""), "python")
        yield from _class(cls, [])


def _expanded(text: str) -> str:
    """Replace the private type aliases in Python code by their definitions, and the base of all stores by `Store`."""
    text = re.sub(r"\bStoreHandle\b", "Store", text)
    return _ALIASES.sub(lambda name: str(_loader().modules_collection[f"kvclient.options.{name[0]}"].value), text)


def _class(cls: griffe.Class, documented: list[str]) -> Iterator[str]:
    """Yield a class with its members, except those of a base class that has its own section."""
    bases = [base for base in cls.mro() if base.name in documented]
    inherited = {name for base in bases for name in base.all_members} - set(cls.members)
    members = {name: one for name, one in cls.all_members.items() if _is_for_users(one) and name not in inherited}
    if "dataclass" in cls.labels:
        yield code(_signature(cls.name, cls.parameters, ""), "python")
    yield from _docstring(cls)
    yield from (f"It has all methods of [{base.name}](#{base.name.lower()})." for base in bases[:1])
    yield definitions(
        (f"`{name}` (`{one.annotation}`)" if one.annotation else f"`{name}`", one.docstring.value)
        for name, one in members.items()
        if isinstance(one, griffe.Attribute | griffe.Alias) and one.is_attribute and one.docstring
    )
    for name, one in members.items():
        if isinstance(one, griffe.Function | griffe.Alias) and one.is_function:
            yield f"### {cls.name}.{name}"
            yield from _function(
                one, is_brief=cls.name in kvclient.__all__ and f"{cls.name}.{name}" not in _BASIC_CALLS
            )


def _is_for_users(member: griffe.Object | griffe.Alias) -> bool:
    """Return whether users may use a member. "Internal:" marks one that was released without an underscore."""
    return member.name[0] != "_" and not (member.docstring and member.docstring.value.startswith("Internal:"))


@cache
def _shared() -> set[tuple[str, str]]:
    """Return the names of the basic calls' arguments and general errors, paired with each type and description."""
    found = set[tuple[str, str]]()
    for name in _BASIC_CALLS:
        call = _loader().modules_collection[f"kvclient.{name}"]
        found.update((one.name, str(one.annotation)) for one in call.parameters if one.name in _OPTIONS)
        for section in _sections(call):
            if isinstance(section, griffe.DocstringSectionParameters):
                found.update(_rows(section))
            elif isinstance(section, griffe.DocstringSectionRaises):
                found.update(row for row in _rows(section) if row[0] in _GENERAL_ERRORS)
    return found


def _function(function: griffe.Function | griffe.Alias, *, is_brief: bool = False) -> Iterator[str]:
    omitted = _shared() if is_brief else ()
    head = f"{'async ' if 'async' in function.labels else ''}def {function.name}"
    tail = f" -> {function.returns}" if function.returns else ""
    yield code(_signature(head, function.parameters, tail, omitted), "python")
    yield from _docstring(function, omitted)


def _signature(head: str, parameters: griffe.Parameters, tail: str, omitted: Container[tuple[str, str]] = ()) -> str:
    kinds, parts = griffe.ParameterKind, list[str]()
    for one in parameters:
        if one.kind is kinds.keyword_only and not any(part[0] == "*" for part in parts):
            parts.append("*")
        stars = "*" if one.kind is kinds.var_positional else "**" if one.kind is kinds.var_keyword else ""
        annotation = f": {one.annotation}" if one.annotation and (one.name, str(one.annotation)) not in omitted else ""
        default = f"{' = ' if annotation else '='}{one.default}" if one.default is not None and not stars else ""
        if one.name not in ("self", "cls"):
            parts.append(_expanded(f"{stars}{one.name}{annotation}{default}"))
    if len(line := f"{head}({', '.join(parts)}){tail}") <= LINE_MAX:
        return line
    lines: list[str] = []
    for part in parts:
        if not lines or len(f"{lines[-1]} {part},") > LINE_MAX:
            lines.append("   ")
        lines[-1] += f" {part},"
    return "\n".join([f"{head}(", *lines, f"){tail}"])


def _sections(thing: griffe.Object | griffe.Alias) -> list[griffe.DocstringSection]:
    options = {"warnings": False, "returns_multiple_items": False, "returns_named_value": False}
    return thing.docstring.parse("google", **options) if thing.docstring else []


def _rows(section: griffe.DocstringSection) -> list[tuple[str, str]]:
    """Return the name and the description of each argument, attribute or exception in a section."""
    return [(str(getattr(one, "name", one.annotation)), " ".join(one.description.split())) for one in section.value]


def _docstring(thing: griffe.Object | griffe.Alias, omitted: Container[tuple[str, str]] = ()) -> Iterator[str]:
    for section in _sections(thing):
        match section:
            case griffe.DocstringSectionText():
                yield from _text(section.value)
            case griffe.DocstringSectionParameters() | griffe.DocstringSectionAttributes():
                yield definitions((f"`{name}`", text) for name, text in _rows(section) if (name, text) not in omitted)
            case griffe.DocstringSectionRaises():
                if rows := [(f"`{name}`", text) for name, text in _rows(section) if (name, text) not in omitted]:
                    yield from ("**Raises:**", definitions(rows))
            case griffe.DocstringSectionReturns() | griffe.DocstringSectionYields():
                yield from (f"**{section.kind.value.title()}:** {prose(one.description)}" for one in section.value)
            case griffe.DocstringSectionAdmonition() if str(section.title).startswith("Example"):
                yield code(section.value.description, "python")
            case griffe.DocstringSectionAdmonition():
                yield f"**{section.title}:** {prose(section.value.description)}"
            case _:
                raise ValueError(f"{thing.path}: cannot render the docstring section {section.kind.value!r}")


def _text(text: str) -> Iterator[str]:
    """Yield free text, with each indented block as Python code. It ends before a paragraph marked "Internal:"."""
    text = text.partition("\n\nInternal:")[0]
    for index, part in enumerate(re.split(r"(?<=\n\n)((?:    .*(?:\n+|$))+)", text)):
        yield code(dedent(part).strip(), "python") if index % 2 else prose(re.sub("::$", ":", part.strip()))
