#!/usr/bin/env python3
"""Find the places where compiled code relies on a narrowed type that a call may have made wrong.

mypy keeps the narrowed type of `self.x` across a call, although the call may assign `self.x`. mypyc trusts that type,
so the next read raises `TypeError` or gives the old answer, in the compiled build only. To correct a finding, keep the
value in a local variable, or read the current one in a method of its own.

The script checks the given files, or by default the modules that hatch_build.py compiles. It does not see assignments
by other threads, or inside operators and properties.
"""

from __future__ import annotations

import argparse
import ast
import os
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

from mypy import build, nodes, types
from mypy.main import process_options
from mypy.server.subexpr import get_subexpressions
from mypy.subtypes import find_member

ROOT = Path(__file__).resolve().parents[1]
Span = tuple[int, int, int | None, int | None]
Types = dict[nodes.Expression, types.Type]
_PURE = frozenset({"bool", "int", "isinstance", "len", "max", "min", "type"})
"""The functions that are assumed to assign nothing."""
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
_EXITS = (ast.Return, ast.Raise)


def _span(node: ast.expr) -> Span:
    return node.lineno, node.col_offset, node.end_lineno, node.end_col_offset


def _alternatives(type_: types.Type | None) -> list[types.ProperType]:
    return [] if type_ is None else types.get_proper_types(types.flatten_nested_unions([type_]))


def _classes(type_: types.Type | None) -> set[str]:
    """Return the classes of a type. Compiled code checks neither literal values nor type arguments."""
    names = set()
    for each in _alternatives(type_):
        if isinstance(each, types.LiteralType | types.FunctionLike | types.TypedDictType):
            each = each.fallback
        elif isinstance(each, types.TupleType):
            each = each.partial_fallback
        names.add(each.type.fullname if isinstance(each, types.Instance) else str(each))
    return names


def _mutable_names(tree: ast.Module) -> Iterator[str]:
    """Yield the global and nonlocal variables, and `.name` for each attribute that changes after construction."""
    for function in ast.walk(tree):
        if isinstance(function, ast.Global | ast.Nonlocal):
            yield from function.names
        elif isinstance(function, _FUNCTIONS):
            for node in ast.walk(function):
                if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
                    is_construction = function.name == "__init__" and ast.unparse(node.value) == "self"
                    if not is_construction:
                        yield f".{node.attr}"


def _declared_types(expression: nodes.Expression, inferred: Types, mutable: set[str]) -> Iterator[types.Type | None]:
    """Yield the types that a call could give `expression`."""
    if isinstance(expression, nodes.NameExpr):
        if expression.name in mutable and isinstance(expression.node, nodes.Var):
            yield expression.node.type
    elif isinstance(expression, nodes.IndexExpr):
        methods = _alternatives(expression.method_type)
        yield from (method.ret_type for method in methods if isinstance(method, types.CallableType))
    elif isinstance(expression, nodes.MemberExpr):
        for owner in _alternatives(inferred.get(expression.expr)):
            if isinstance(owner, types.Instance) and (symbol := owner.type.get(expression.name)):
                may_change = f".{expression.name}" in mutable or getattr(symbol.node, "is_property", False)
                yield find_member(expression.name, owner, owner) if may_change else None


class Flow:
    """Visits a module in the order of execution, and collects the narrowed reads that follow a call."""

    def __init__(self, module: nodes.MypyFile, inferred: Types, mutable: set[str]) -> None:
        self.findings: set[tuple[int, str]] = set()
        self._current: set[str] = set()
        """The expressions that every path has tested or assigned since its last call."""
        self._narrowed: set[Span] = set()
        self._checked_lines: set[int] = set()
        for each in filter(inferred.__contains__, get_subexpressions(module)):
            self._checked_lines.add(each.line)
            classes = _classes(inferred[each])
            declared = _declared_types(each, inferred, mutable)
            if "Any" not in classes and any(_classes(type_) - classes for type_ in declared):
                self._narrowed.add((each.line, each.column, each.end_line, each.end_column))

    def visit(self, *steps: ast.AST) -> None:
        """Visit the syntax nodes in turn."""
        for node in steps:
            if isinstance(node, ast.If):
                self.visit(node.test)
                self._visit_branches(node.body, node.orelse)
            elif isinstance(node, ast.IfExp):
                self.visit(node.test)
                self._visit_branches([node.body], [node.orelse])
            else:
                self.visit(*_parts_in_order(node))
                self._evaluate(node)

    def _visit_branches(self, *branches: list[ast.stmt] | list[ast.expr]) -> None:
        before, after = self._current, []
        for branch in branches:
            self._current = set(before)
            self.visit(*branch)
            if not (branch and isinstance(branch[-1], _EXITS)):
                after.append(self._current)
        self._current = set.intersection(*after) if after else set()

    def _evaluate(self, node: ast.AST) -> None:
        if isinstance(node, ast.Name | ast.Attribute | ast.Subscript):
            text = ast.unparse(node)
            if not isinstance(node.ctx, ast.Load) or _span(node) not in self._narrowed:
                self._current.add(text)
            elif text not in self._current:
                self.findings.add((node.lineno, f"the type of {text} was narrowed before a call that may change it"))
        elif isinstance(node, ast.Call):
            if ast.unparse(node.func) not in _PURE:
                self._current = set()
        elif isinstance(node, ast.Await | ast.Yield | ast.YieldFrom | ast.withitem):
            self._current = set()
        elif isinstance(node, ast.Raise) and node.exc and node.exc.lineno not in self._checked_lines:
            # mypy reports all other unreachable statements itself.
            self.findings.add((node.lineno, "mypy considers this statement unreachable, so it is not compiled"))


def _parts_in_order(node: ast.AST) -> Iterable[ast.AST]:
    """Return the children of a node in the order of their evaluation, with the repeated part of a loop twice."""
    other_code = ast.Yield()  # stands for a point at which other code runs without a visible call
    match node:
        case ast.Assign():
            return [node.value, *node.targets]
        case ast.AnnAssign() | ast.NamedExpr():
            return [] if node.value is None else [node.value, node.target]
        case ast.While():
            return [*[node.test, *node.body] * 2, node.test, *node.orelse]
        case ast.For():
            return [node.iter, *[node.target, *node.body] * 2, *node.orelse]
        case ast.AsyncFor():
            return [node.iter, other_code, node.target, *node.body, other_code, *node.orelse]
        case ast.ListComp() | ast.SetComp() | ast.GeneratorExp() | ast.DictComp():
            results = [node.key, node.value] if isinstance(node, ast.DictComp) else [node.elt]
            first, *others = node.generators
            return [first.iter, *[first.target, *first.ifs, *others, *results] * 2]
        case ast.ExceptHandler() | ast.Lambda() | ast.FunctionDef() | ast.AsyncFunctionDef():
            return [other_code, *ast.iter_child_nodes(node)]
    return ast.iter_child_nodes(node)


def find(files: list[str], packages: Iterable[Path] = ()) -> list[str]:
    """Return the findings and mypy's errors in `files`, whose attributes the modules of `packages` may assign too."""
    flags = ["--ignore-missing-imports", "--follow-imports=silent", "--warn-unreachable", "--no-warn-unused-ignores"]
    sources, options = process_options([*flags, "--no-incremental", f"--cache-dir={os.devnull}", *files])
    options.export_types = options.preserve_asts = True
    result = build.build(sources, options)
    paths = [*files, *(str(path) for package in packages for path in package.rglob("*.py"))]
    trees = {path: ast.parse(Path(path).read_bytes()) for path in set(paths)}
    names = {path: set(_mutable_names(tree)) for path, tree in trees.items()}
    attributes = {name for each in names.values() for name in each if name.startswith(".")}
    findings = list(result.errors)
    for path, source in zip(files, sources, strict=True):
        flow = Flow(result.files[source.module], result.types, attributes | names[path])
        flow.visit(trees[path])
        findings += [f"{path}:{line}: {text}" for line, text in sorted(flow.findings)]
    return findings


def main() -> None:
    """Print the findings, and exit with 1 if there are any."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("files", nargs="*")
    if files := parser.parse_args().files:
        findings = find(files)
    else:
        os.chdir(ROOT)
        sys.path.append(str(ROOT))
        from hatch_build import compiled_sources

        files = compiled_sources()
        findings = find(files, [Path("kvnode"), Path("client/kvclient")])
    if findings:
        sys.exit("\n".join([*findings, "Keep the value in a local variable, or read it in a method of its own."]))
    print(f"No outdated narrowing in {len(files)} modules")


if __name__ == "__main__":
    main()
