"""Runs the commands and programs of the README, the tutorials and the how-to guides, and the other example programs.

The blocks of one page run in order, in a fresh directory that has cluster.toml and `.venv`, on free ports.

- An `sh` block runs command by command. The working directory and exported variables carry over.
- A `python` block is a complete program. Unless the page exports KVNODE_URL, that variable gives it the free port
  that stands for the default address, so that `connect()` finds the page's cluster.
- A `console` block is not run. Its prompts name hosts (`db1$`), and its page says that it needs several hosts.
- A block that follows `<!-- tested by: PATH -->` or `<!-- not run: REASON -->` is not run.

Every command and program must exit with code 0, or with N if it has the comment `# exit code N`. Its output must
contain the TEXT of each comment `# prints: TEXT`.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from textwrap import dedent

import pytest
from markdown_it import MarkdownIt
from support.real_clusters import ROOT, RealCluster, kvnode

import kvclient
from kvnode.local import statefile
from kvnode.local.plan import free_ports

README = ROOT / "README.md"
GUIDES = ("README.md", "tutorial/*.md", "how-to/*.md", "development/benchmarks.md")
PAGES = [README, *(page for pattern in GUIDES for page in sorted(ROOT.glob(f"docs/{pattern}")))]
ADDRESS = "127.0.0.1:7401"
DEFAULT_PORTS = ("7401", "7402", "7403", "3500", "50001")
GATEWAY_TABLE = "\n[gateway]\nhttp_port = 3500\ngrpc_port = 50001\n"
"""States the gateway's default ports in a cluster file, so that they are replaced with free ones too."""
COMMAND_TIMEOUT_S = 180.0
CONVERGENCE_TIMEOUT_S = 60.0
"""How long a read is repeated until it prints the expected text, because an eventual read may lag."""

RUN_LANGUAGES = {"sh", "python"}
DATA_LANGUAGES = {"text", "toml", "yaml", "json", "ini", "mermaid", "promql"}
MARKER = re.compile(r"<!--\s*(tested by|not run):\s*(\S.*?)\s*-->\s*", re.DOTALL)
HOST_PROMPT = re.compile(r"[\w.@-]+[$#] ")
SEVERAL_HOSTS = re.compile(r"(several|multiple|separate|more\s+than\s+one)\s+(host|machine)", re.IGNORECASE)
INSTALLS = re.compile(r"^[^#\n]*(\bpip3? (un)?install\b|-m venv\b)", re.MULTILINE)
READS = re.compile(r"kvnode (get|scan|status|explain)\b")


@dataclass(frozen=True)
class Block:
    """A fenced code block, with the kind and the text of the marker comment before it, if there is one."""

    line: int
    language: str
    code: str
    marker: str = ""
    detail: str = ""

    @property
    def is_run(self) -> bool:
        return self.language in RUN_LANGUAGES and not self.marker


def parse_blocks(text: str) -> list[Block]:
    blocks = []
    for before, token in pairwise([None, *MarkdownIt().parse(text)]):
        if token.type == "fence":
            marker = MARKER.search(before.content) if before and before.type == "html_block" else None
            blocks.append(Block(token.map[0] + 1, token.info, token.content, *(marker.groups() if marker else ())))
    return blocks


def find_problems(text: str) -> Iterator[str]:
    """Yield a message for each block that is neither run nor properly marked."""
    for block in parse_blocks(text):
        if block.marker == "tested by":
            for path in re.split(r"[,\s]+", block.detail):
                if not (ROOT / path).is_file():
                    yield f"line {block.line}: {path} does not exist"
        elif block.marker or block.language in DATA_LANGUAGES:
            continue
        elif block.language == "console":
            if not (HOST_PROMPT.match(block.code) and SEVERAL_HOSTS.search(text)):
                yield f'line {block.line}: a console block needs host prompts and a page that says "several hosts"'
        elif not block.is_run:
            yield f"line {block.line}: a block in language {block.language!r} is not run; use sh, python or text"
        elif block.language == "sh" and INSTALLS.search(block.code):
            yield f"line {block.line}: this would modify the environment of the tests; mark the block"


def split_commands(code: str) -> Iterator[str]:
    """Yield each command of a shell block. Backslashes, open quotes and here-documents continue a command."""
    command = ""
    for line in code.splitlines(keepends=True):
        command += line
        syntax = subprocess.run(["bash", "-n"], input=command, capture_output=True, text=True, check=False)
        if not (syntax.stderr or line.endswith("\\\n")):
            if command.strip() and not command.lstrip().startswith("#"):
                yield command
            command = ""
    assert not command, f"incomplete command: {command}"


def missing_output(code: str, output: str) -> list[str]:
    """Return the texts of the `# prints:` comments in `code` that `output` lacks. "4" does not match "14" or "-4"."""
    expected = re.findall(r"# prints: (.*\S)", code)
    return [text for text in expected if not re.search(rf"(?<![\w-]){re.escape(text)}(?!\w)", output)]


class Terminal:
    """A reader's terminal in a directory that looks like a clone with an active virtual environment."""

    def __init__(self, scratch: Path) -> None:
        self._ports = dict(zip(DEFAULT_PORTS, map(str, free_ports(len(DEFAULT_PORTS))), strict=True))
        self._saved = scratch / "environment"
        directory = scratch / "clone"
        directory.mkdir()
        config = (ROOT / "cluster.toml").read_text() + GATEWAY_TABLE
        (directory / "cluster.toml").write_text(self._remap(config))
        (directory / ".venv").symlink_to(sys.prefix)
        path = os.pathsep.join((str(Path(sys.prefix, "bin")), os.environ["PATH"]))
        self._environment = {**os.environ, "PATH": path, "PWD": str(directory)}

    def run(self, block: Block, *, forbids_warnings: bool = False) -> None:
        code = self._remap(block.code)
        if block.language == "python":
            options = ["-X", "dev", "-W", "error"] if forbids_warnings else []
            environment = {"KVNODE_URL": self._remap(f"kvnode://{ADDRESS}"), **self._environment}
            output = self._check(code, [sys.executable, *options, "-c", code], environment)
            assert not (forbids_warnings and "Warning" in output), output  # one in a finalizer is only printed
            return
        for command in split_commands(code):
            script = f"trap 'env -0 >\"$0\"' EXIT\n{command}"
            self._check(command, ["bash", "-o", "pipefail", "-c", script, self._saved], self._environment)
            self._environment = dict(entry.split("=", 1) for entry in self._saved.read_text().split("\0") if entry)
            if command.startswith("kvnode init") and (file := Path(self._environment["PWD"], "cluster.toml")).exists():
                config = file.read_text()
                file.write_text(self._remap(config if "\n[gateway]" in config else config + GATEWAY_TABLE))

    def _remap(self, text: str) -> str:
        return re.sub(rf"\b({'|'.join(DEFAULT_PORTS)})\b", lambda found: self._ports[found[1]], text)

    def _check(self, code: str, arguments: list[str | Path], environment: dict[str, str]) -> str:
        exit_code = re.search(r"# exit code (\d+)", code)
        deadline_s = time.monotonic() + CONVERGENCE_TIMEOUT_S
        while True:
            done = subprocess.run(
                arguments,
                cwd=self._environment["PWD"],
                env=environment,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=COMMAND_TIMEOUT_S,
                check=False,
            )
            output = done.stdout + done.stderr
            assert done.returncode == (int(exit_code[1]) if exit_code else 0), f"{code}\n{output}"
            if not missing_output(code, output):
                return output
            assert READS.match(code), f"{code}\nprinted {output}"
            assert time.monotonic() < deadline_s, f"{code}\nstill prints {output}"


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[Terminal]:
    """A terminal for one page. Any cluster that the page leaves running is stopped."""
    yield Terminal(tmp_path)
    for directory, _, _ in list(os.walk(tmp_path)):
        if statefile.is_supervised(Path(directory)):
            kvnode("down", "--data-dir", directory)


def page_id(page: Path) -> str:
    return str(page.relative_to(ROOT))


@pytest.mark.parametrize("page", PAGES, ids=page_id)
def test_every_block_is_run_or_marked(page: Path) -> None:
    assert list(find_problems(page.read_text())) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    "page", [page for page in PAGES if any(block.is_run for block in parse_blocks(page.read_text()))], ids=page_id
)
def test_a_page_runs_as_written(terminal: Terminal, page: Path) -> None:
    for block in parse_blocks(page.read_text()):
        if block.is_run:
            terminal.run(block, forbids_warnings=page == ROOT / "README.md")


@pytest.mark.parametrize(
    "text",
    [
        "```bash\nkvnode up\n```",
        "```console\n$ kvnode up\n```\nThis needs several hosts.",
        "```console\ndb1$ kvnode up\n```",
        "<!-- tested by: tests/missing.py -->\n```sh\nkvnode up\n```",
        "```sh\npip install .\n```",
    ],
)
def test_an_unchecked_block_is_reported(text: str) -> None:
    assert len(list(find_problems(text))) == 1


@pytest.mark.parametrize("code", ["false", "true  # exit code 3", "echo 14  # prints: 4", "echo 'open"])
def test_a_command_that_contradicts_its_page_fails(terminal: Terminal, code: str) -> None:
    with pytest.raises(AssertionError):
        terminal.run(Block(1, "sh", code))


def run_twice(cluster: RealCluster, program: str) -> str:
    """Run a program, run it again on the data that it left, and return the output of the second run."""
    command = [sys.executable, "-c", program.replace(ADDRESS, cluster.addresses[0])]
    environment = {**os.environ, "KVNODE_URL": f"kvnode://{cluster.addresses[0]}"}
    for _ in range(2):
        done = subprocess.run(
            command, env=environment, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S, check=False
        )
        assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


@pytest.mark.slow
def test_the_program_in_the_client_docstring_runs_twice(shared_cluster: RealCluster) -> None:
    found = re.search(r"A complete program::\n(.*?asyncio\.run\(main\(\)\))", kvclient.__doc__ or "", re.DOTALL)
    assert found is not None
    assert ADDRESS in found[1]
    assert "it exists already" in run_twice(shared_cluster, dedent(found[1]))


@pytest.mark.parametrize(
    "program",
    [
        pytest.param(block.code, id=f"{page_id(page)}:{block.line}")
        for page in [ROOT / "client/README.md", *sorted(ROOT.glob("docs/explanation/*.md"))]
        for block in parse_blocks(page.read_text())
        if block.is_run and block.language == "python" and "connect(" in block.code
    ],
)
@pytest.mark.slow
def test_a_program_on_another_page_runs_twice(shared_cluster: RealCluster, program: str) -> None:
    assert missing_output(program, run_twice(shared_cluster, program)) == []
