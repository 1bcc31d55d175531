"""Makes the mutants of a source file with the operators of mutmut, and three more.

mutmut swaps operators, keywords and constants. The added operators omit a statement, omit one side of `and` or `or`,
and swap `min` and `max`. They replace the operators that insert `None` or omit an argument, whose mistakes mypy finds.

Only the bodies of functions and methods are mutated, without their assertions, `raise` statements and coverage marks.
A function that runs only during the import has run before the mutant is planted, so its mutants survive.
"""

from __future__ import annotations

from collections.abc import Iterator

import libcst as cst
from libcst import matchers
from libcst.metadata import MetadataWrapper, PositionProvider
from mutmut.mutation import mutators

from support.mutation.runner import Mutant

_LEFT_TO_MYPY = (mutators.operator_arg_removal, mutators.operator_assignment)
_SKIPPED = (
    matchers.Annotation()
    | matchers.Assert()
    | matchers.Raise()
    | matchers.Expr(matchers.SimpleString() | matchers.Call(matchers.Name("mark")))
)
_OPPOSITES = {"min": "max", "max": "min", "any": "all", "all": "any"}


def _omit_statement(node: cst.CSTNode) -> Iterator[cst.CSTNode]:
    sets_a_variable = matchers.matches(node, matchers.Assign([matchers.AssignTarget(matchers.Name())]))
    if not sets_a_variable:  # the next use of the variable would usually raise NameError
        yield cst.Pass()


def _omit_operand(node: cst.BooleanOperation) -> Iterator[cst.CSTNode]:
    for kept in (node.left, node.right):
        yield kept.with_changes(lpar=[*node.lpar, *kept.lpar], rpar=[*kept.rpar, *node.rpar])


def _swap_function(node: cst.Call) -> Iterator[cst.CSTNode]:
    if isinstance(node.func, cst.Name) and node.func.value in _OPPOSITES:
        yield node.with_changes(func=cst.Name(_OPPOSITES[node.func.value]))


_OPERATORS = [
    *[(kind, operator) for kind, operator in mutators.mutation_operators if operator not in _LEFT_TO_MYPY],
    ((cst.Expr, cst.Assign, cst.AugAssign, cst.Del), _omit_statement),
    (cst.BooleanOperation, _omit_operand),
    (cst.Call, _swap_function),
]


def mutants_of(source: str) -> Iterator[Mutant]:
    """Yield the mutants of a module's `source`, from its first function to its last."""
    wrapper = MetadataWrapper(cst.parse_module(source))
    positions = wrapper.resolve(PositionProvider)
    lines = source.splitlines(keepends=True)
    for function in _functions(wrapper.module):
        start, end = positions[function].start, positions[function].end
        above, below = "".join(lines[: start.line - 1]), "".join(lines[end.line :])
        bare = function.with_changes(leading_lines=(), decorators=(), lines_after_decorators=())
        for node, statement in _nodes(function.body, function):
            reached_by = range(positions[statement].start.line, positions[statement].end.line + 1)
            for replacement in _replacements(node):
                code = _indented_code(bare.deep_replace(node, replacement), start.column)
                yield Mutant(above + code + below, start.line, reached_by)


def _indented_code(function: cst.FunctionDef, columns: int) -> str:
    """Return the code of `function` as part of a block. Indenting its text would also change its strings."""
    block = cst.IndentedBlock([function], indent=" " * columns) if columns else function
    return str(cst.Module([]).code_for_node(block)).removeprefix("\n")


def _functions(scope: cst.Module | cst.IndentedBlock) -> Iterator[cst.FunctionDef]:
    for statement in scope.body:
        if isinstance(statement, cst.FunctionDef):
            yield statement
        elif isinstance(statement, cst.ClassDef):
            yield from _functions(statement.body)


def _nodes(node: cst.CSTNode, statement: cst.CSTNode) -> Iterator[tuple[cst.CSTNode, cst.CSTNode]]:
    """Yield `node` and all nodes in it that may be mutated, each with its innermost statement."""
    if matchers.matches(node, _SKIPPED):
        return
    if isinstance(node, cst.BaseStatement):
        statement = node
    yield node, statement
    for child in node.children:
        yield from _nodes(child, statement)


def _replacements(node: cst.CSTNode) -> Iterator[cst.CSTNode]:
    for kind, operator in _OPERATORS:
        if isinstance(node, kind):
            yield from operator(node)
