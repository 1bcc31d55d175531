"""Lists that name modules in strings. A stale entry would otherwise go unnoticed after a move."""

import ast
import re
import sys
import tomllib
from importlib import import_module

import pytest

import hatch_build
import kvnode
from kvnode.server.cluster import error_boundary


@pytest.mark.parametrize("name", error_boundary._COPIES)
def test_every_module_whose_exceptions_stop_the_node_exists(name):
    module = import_module(name.removesuffix("."))
    assert hasattr(module, "__path__") == name.endswith("."), "exactly the packages end with a dot"


def test_a_compile_pattern_that_matches_nothing_fails_the_build(monkeypatch):
    monkeypatch.setattr(hatch_build, "COMPILED", (*hatch_build.COMPILED, "kvnode/moved.py"))
    with pytest.raises(SystemExit, match=r"kvnode/moved\.py matches no file"):
        hatch_build.compiled_sources()


@pytest.mark.parametrize("package", ["core", "server/cluster", "server/coordinator", "server/replica"])
def test_subpackages_on_the_request_path_are_compiled(package):
    modules = {
        str(path.relative_to(hatch_build.ROOT)) for path in (hatch_build.ROOT / "kvnode" / package).rglob("*.py")
    }
    assert modules
    assert modules <= set(hatch_build.compiled_sources())


def test_the_build_installs_exactly_the_libraries_that_compiled_modules_import():
    """mypyc would treat the names of a missing library as untyped, and generate slower code without notice."""
    imported = set()
    for path in hatch_build.compiled_sources():
        for node in ast.walk(ast.parse((hatch_build.ROOT / path).read_text("utf-8"))):
            if isinstance(node, ast.Import):
                imported |= {alias.name.partition(".")[0] for alias in node.names}
            elif isinstance(node, ast.ImportFrom):
                imported.add(node.module.partition(".")[0])
    assert imported - sys.stdlib_module_names - {"kvclient", "kvnode", "mypy_extensions"} == set(hatch_build.LIBRARIES)
    dependencies = tomllib.loads((hatch_build.ROOT / "pyproject.toml").read_text("utf-8"))["project"]["dependencies"]
    for name in hatch_build.LIBRARIES:
        assert sum(each.startswith(name) for each in dependencies) == 1, name


def suspends(statements):
    kinds = ast.Await | ast.Yield | ast.YieldFrom | ast.AsyncWith | ast.AsyncFor
    return any(isinstance(node, kinds) for statement in statements for node in ast.walk(statement))


def test_compiled_code_does_not_suspend_while_it_handles_an_exception():
    """mypyc forgets the exception meanwhile, so raising it again fails or crashes (decision 0006)."""
    found = []
    for path in hatch_build.compiled_sources():
        source = (hatch_build.ROOT / path).read_text("utf-8")
        for node in ast.walk(ast.parse(source)) if "await" in source or "yield" in source else ():
            if isinstance(node, ast.Try) and suspends([*node.handlers, *node.finalbody]):
                found.append(f"{path}:{node.lineno}")
            if isinstance(node, ast.AsyncWith) and suspends(node.body):  # `__aexit__` is awaited in a handler
                found.append(f"{path}:{node.lineno}")
    assert found == []


def test_compiled_code_unpacks_no_map():
    """mypyc replaces an exception from the mapped function with one about too few values (decision 0006)."""
    found = []
    for path in hatch_build.compiled_sources():
        source = (hatch_build.ROOT / path).read_text("utf-8")
        found += [f"{path}: {line}" for line in re.findall(r"^ *(\w+,[\w, *]* = map\(.*)", source, re.MULTILINE)]
    assert found == []


def test_is_compiled_inspects_a_module_that_is_compiled():
    assert kvnode._COMPILED_SAMPLE.replace(".", "/") + ".py" in hatch_build.compiled_sources()
