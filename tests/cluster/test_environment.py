"""`scripts/_environment` prepares its own environment, and changes no other. A stub replaces pip."""

import os
import re
import shutil
import subprocess
import sys
import tomllib
import venv
from importlib import metadata

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from support.real_clusters import ROOT

PACKAGES = "scripts/walkthrough/packages.txt"


@pytest.fixture
def clone(tmp_path):
    folder = tmp_path / "my clone"
    (folder / PACKAGES).parent.mkdir(parents=True)
    for name in ("scripts/_environment", "requirements.lock", "pyproject.toml", ".python-version", PACKAGES):
        shutil.copy(ROOT / name, folder / name)
    (stubs := tmp_path / "stubs").mkdir()
    (stubs / "pip.py").write_text("import os; exec(os.environ.get('IN_PIP', ''))")
    (stubs / "sitecustomize.py").write_text("import venv; venv.EnvBuilder._setup_pip = lambda *_: None")
    (stubs / "python3").symlink_to(os.path.realpath(sys.executable))
    return folder


def prepare(clone, before=":", **variables):
    stubs = clone.parent / "stubs"
    environment = {"PATH": f"{stubs}:{os.defpath}", "PYTHONPATH": str(stubs), **variables}
    line = f'{before}; set -eu; source scripts/_environment; "$PYTHON" -c "print(6 * 7)"'
    return subprocess.run(["bash", "-c", line], cwd=clone, env=environment, capture_output=True, text=True)


@pytest.mark.slow
def test_the_users_active_environment_is_untouched(clone):
    venv.create(clone / ".venv", symlinks=True)
    (clone / ".venv/bin/kvnode").touch()
    assert prepare(clone, "source .venv/bin/activate").stdout == "42\n"
    assert (clone / ".venv/bin/kvnode").exists()


@pytest.mark.slow
def test_its_own_environment_is_rebuilt_while_it_is_active(clone):
    prepare(clone)
    assert prepare(clone).stderr == ""
    (clone / ".venv-dev/outdated").touch()
    (clone / "requirements.lock").write_text("")
    assert prepare(clone, "source .venv-dev/bin/activate").stdout == "42\n"
    assert not (clone / ".venv-dev/outdated").exists()


def test_another_directory_with_its_name_is_refused(clone):
    venv.create(clone / ".venv-dev", symlinks=True)
    done = prepare(clone)
    assert done.returncode == 1
    assert "was not created by this script" in done.stderr
    assert (clone / ".venv-dev/bin/python").exists()


@pytest.mark.slow
def test_an_interrupted_installation_is_repeated(clone):
    assert prepare(clone, IN_PIP="os.kill(os.getppid(), 9)").returncode == -9
    assert prepare(clone, IN_PIP="os.write(2, b'<pip>')").stderr.count("<pip>") == 2


@pytest.mark.slow
def test_a_copied_clone_does_not_use_the_originals_installation(clone):
    prepare(clone)
    assert "Making" in prepare(shutil.copytree(clone, clone.with_name("copy"), symlinks=True)).stderr


def pretend(clone, statement):
    """Run `statement` at the start of each Python whose path contains the value of the variable CHANGED."""
    with (clone.parent / "stubs/sitecustomize.py").open("a") as file:
        file.write(f"\nimport os, sys, sysconfig\nif os.environ['CHANGED'] in sys.executable: {statement}")


def add_python(clone, name):
    """Put another Python on the PATH. It creates the file `asked` when it runs."""
    (program := clone.parent / "stubs" / name).write_text(f'#!/bin/sh\ntouch asked; exec "{sys.executable}" "$@"')
    program.chmod(0o755)


FREE_THREADED = "sysconfig.get_config_vars()['Py_GIL_DISABLED'] = 1"
FUTURE = "sys.version_info = (3, 99, 0)"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "is_passed_over"), [("sys.version_info = (3, 15, 0)", False), (FUTURE, True), (FREE_THREADED, True)]
)
def test_python3_is_passed_over_only_if_the_locked_packages_lack_wheels_for_it(clone, statement, is_passed_over):
    pretend(clone, statement)
    add_python(clone, "python3.15")
    assert prepare(clone, CHANGED="stubs/python3").stdout == "42\n"
    assert (clone / "asked").exists() == is_passed_over


@pytest.mark.slow
def test_the_version_of_the_clone_is_preferred_to_a_newer_python3(clone):
    pretend(clone, "sys.version_info = (3, 15, 0) if 'stubs' in sys.executable else (3, 14, 0)")
    add_python(clone, "python3.14")
    assert prepare(clone, CHANGED="python").stdout == "42\n"
    assert (clone / "asked").exists()


@pytest.mark.slow
def test_a_later_python_is_used_if_there_is_no_other(clone):
    pretend(clone, FUTURE)
    assert prepare(clone, CHANGED="python").stdout == "42\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "cause"),
    [
        (FREE_THREADED, "is a free-threaded build"),
        ("sys.version_info = (3, 13, 0)", "is Python 3.13"),
        ("sys.modules['ensurepip'] = None", "cannot create environments"),
    ],
)
def test_an_unsuitable_python_is_refused_with_the_cause(clone, statement, cause):
    pretend(clone, statement)
    assert f"python3 {cause}" in prepare(clone, CHANGED="python").stderr
    assert f"'python3', which {cause}" in prepare(clone, CHANGED="python", KVNODE_PYTHON="python3").stderr


def test_an_unusable_kvnode_python_is_refused(clone):
    assert "KVNODE_PYTHON is 'pyhton', which is missing" in prepare(clone, KVNODE_PYTHON="pyhton").stderr


def package_names(path):
    return set(re.findall(r"^[a-z][\w.-]*", path.read_text(), re.MULTILINE))


@pytest.mark.slow
def test_the_demo_installs_only_its_packages_and_the_tests_add_the_rest(clone):
    requested = clone / ".venv-dev/requirements.txt"
    prepare(clone, "_packages=demo")
    assert package_names(requested) == package_names(ROOT / PACKAGES)
    assert prepare(clone, "_packages=demo").stderr == ""
    (clone / ".venv-dev/kept").touch()
    prepare(clone)
    assert package_names(requested) == package_names(ROOT / "requirements.lock")
    assert (clone / ".venv-dev/kept").exists()
    assert prepare(clone, "_packages=demo").stderr == prepare(clone).stderr == ""


def test_the_demos_packages_include_their_dependencies_and_those_of_kvnode():
    listed = package_names(ROOT / PACKAGES)
    needed = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    needed += [text for name in listed for each in metadata.distributions(name=name) for text in each.requires or ()]
    applicable = [each for each in map(Requirement, needed) if not each.marker or each.marker.evaluate({"extra": ""})]
    assert {canonicalize_name(each.name) for each in applicable} - listed == set(), f"add them to {PACKAGES}"


@pytest.mark.slow
def test_a_failed_installation_shows_its_output(clone):
    done = prepare(clone, IN_PIP="print('no such version'); raise SystemExit(1)")
    assert done.returncode == 1
    assert "no such version" in done.stderr
