"""Lists the public surface of the installed kvnode, one entry per line.

To record a release, run this file with the release installed. It replaces `releases/surface.txt` with the entries that
the manual shows, and `releases/objects.pickle` with the release's objects. `test_surface.py` checks that every recorded
entry still holds. If a change breaks one on purpose, delete its line, and give the upgrade step in the changelog.
"""

import inspect
import json
import pickle
import re
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name

import click
from prometheus_client.parser import text_string_to_metric_families

import kvclient
from kvnode.config.schema import table_fields
from kvnode.config.tables import TABLES
from kvnode.local.plan import free_ports

RELEASES = Path(__file__).with_name("releases")
ROOT = Path(__file__).parents[2]
MODULES = ("kvclient", "kvclient.sync", "kvclient.testing", "kvclient.content", "kvnode.config")
NAMES = (
    "kvnode.History",
    "kvnode.HistoryReport",
    "kvnode.LocalCluster",
    "kvnode.local.daemon.cluster",
    "kvnode.local.detached.cluster",
    "kvnode.local.plan.on_free_ports",
    "kvnode.local.statefile.LocalError",
    "kvnode.local.statefile.ask",
    "kvnode.local.statefile.send_request",
)
"""The promised names in modules that are otherwise internal."""
BACKENDS = (
    "kvclient.integrations.cachelib.KvnodeCache",
    "kvclient.integrations.celery.KvnodeBackend",
    "kvclient.integrations.django.KvnodeCache",
    "kvclient.integrations.django_sessions",
    "kvclient.integrations.flask_caching.cache",
    "kvclient.integrations.key_value.KvnodeStore",
    "kvclient.integrations.langgraph.KvnodeSaver",
    "kvclient.integrations.limits",
)
"""The names that users put into a framework's settings. `tests/integrations` checks them, with the frameworks."""
NOT_CONSTRUCTED_BY_USERS = {
    "Cluster", "Connecting", "Faults", "HistoryReport", "Item", "Kv", "Lease", "MergingStore", "PrefixWatch",
    "Session", "SimulatedFaults", "Simulation", "Simulator", "Store", "Transaction",
}  # fmt: skip
COMMANDS = (
    "status --wait 60 --json",
    "put a 1 --consistency strong --json",
    "put a 2 --create",
    "get a --consistency strong --json",
    "get absent",
    "put a",
    "add n 1 --json",
    "add n -5 --least 0",
    "add s x y --store sets --json",
    "remove s x --store sets --json",
    "scan a --json",
    "explain a --json",
    "stores --json",
    "ring --json",
    "repair --json",
    "export --all --output all.jsonl",
    "import all.jsonl --json",
    "backup all.backup --json",
    "restore all.backup --check --json",
    "delete a --json",
    "kill n9",
)
DEPENDS_ON_TIMING = re.compile(
    r"\.(accepted|committed|overlay|refusals|hints_\w+|problems|notes|rates|latency_ms|roots|since_s|\w*requests|hot)[.\[]"
)
"""JSON fields whose children exist only at some moments."""


def signature_entries(name, function):
    try:
        parameters = [one for one in inspect.signature(function).parameters.values() if one.name != "self"]
    except TypeError, ValueError:
        return
    named = [one for one in parameters if one.kind not in (one.VAR_POSITIONAL, one.VAR_KEYWORD)]
    yield f"python {name} requires ({', '.join(one.name for one in named if one.default is one.empty)})"
    for position, one in enumerate(named):
        if one.kind != one.KEYWORD_ONLY:
            yield f"python {name} argument {position} is {one.name}"
        if one.kind != one.POSITIONAL_ONLY:
            yield f"python {name} accepts {one.name}="


def object_entries(name, thing):
    yield f"python {name}{' is async' if inspect.iscoroutinefunction(thing) else ''}"
    if inspect.isfunction(thing):
        yield from signature_entries(name, thing)
    elif inspect.isclass(thing):
        if issubclass(thing, Exception):
            yield from (f"python {name} is caught as {base.__name__}" for base in thing.__mro__[1:-2])
        if thing.__name__ not in NOT_CONSTRUCTED_BY_USERS:
            yield from signature_entries(name, thing)
        for member in dir(thing):
            is_builtin = any(hasattr(base, member) for base in thing.__mro__ if base.__module__ == "builtins")
            if not member.startswith("_") and not is_builtin:
                value = getattr(thing, member, None)
                yield from object_entries(f"{name}.{member}", value if inspect.isfunction(value) else None)


def python_entries():
    for module in map(import_module, MODULES):
        own = [name for name, value in vars(module).items() if str(getattr(value, "__module__", "")) == module.__name__]
        for name in getattr(module, "__all__", own):
            if not name.startswith("_"):
                yield from object_entries(f"{module.__name__}.{name}", getattr(module, name))
    for name in NAMES:
        yield from object_entries(name, resolve_name(name))


def command_entries():
    group = sys.modules[import_module("kvnode.tools.cli").main.__module__].cli
    for name, command in {"": group, **group.commands}.items():
        parameters = command.get_params(click.Context(command))
        yield f"command kvnode {name} requires {sum(one.required for one in parameters)} parameters"
        for option in parameters:
            if isinstance(option, click.Option) and not option.hidden:
                for flag in (*option.opts, *option.secondary_opts):
                    yield f"command kvnode {name} {flag}{'' if option.is_flag else ' VALUE'}"
                    yield from (f"command kvnode {name} {flag} {one}" for one in getattr(option.type, "choices", ()))


def json_paths(value, path=""):
    if isinstance(value, dict):
        for key, child in value.items():
            name = f"{path}.{re.sub(r'^n[0-9]$', 'NODE', key)}"
            yield name
            yield from json_paths(child, name)
    elif isinstance(value, list):
        for child in value:
            yield from json_paths(child, f"{path}[]")


def setting_entries():
    return (f"setting {heading} {key}" for heading, table in TABLES.items() for key in table_fields(table))


def running_entries(directory, ports):
    """Yield the exit codes, JSON fields, metrics and routes of a cluster that is started in `directory`."""

    def run(line):
        command = [sys.executable, "-m", "kvnode", *line.split()]
        return subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=120, check=False)

    def fetch(port, path):
        """Return a page. On a busy machine, a node fails `/readyz` for as long as it is degraded, so this waits."""
        opener, deadline_s = urllib.request.build_opener(urllib.request.ProxyHandler({})), time.monotonic() + 60
        while True:
            try:
                with opener.open(f"http://127.0.0.1:{port}{path}") as reply:
                    return reply.read().decode()
            except urllib.error.HTTPError as error:
                error.close()
                if (path, error.code) != ("/readyz", 503) or time.monotonic() > deadline_s:
                    raise
            time.sleep(0.1)

    *node_ports, http, grpc = ports
    (directory / "cluster.toml").write_text(
        '[cluster]\nname = "surface"\n[stores.sets]\ntype = "set"\n'
        f"[gateway]\nhttp_port = {http}\ngrpc_port = {grpc}\n"
        + "".join(
            f'[[nodes]]\nid = "n{n}"\nhost = "127.0.0.1"\nport = {port}\n' for n, port in enumerate(node_ports, 1)
        )
    )
    try:
        started = run("up --detach")
        assert started.returncode == 0, started.stderr
        for line in COMMANDS:
            done = run(line)
            yield f"exit kvnode {line}: {done.returncode}"
            for text in [done.stdout] if "--json" in line else ():
                paths = json_paths(json.loads(text))
                yield from (
                    f"json kvnode {line.split()[0]} {path}" for path in paths if not DEPENDS_ON_TIMING.search(path)
                )
        metrics = int(re.search(r"127\.0\.0\.1:(\d+)/metrics", started.stdout + started.stderr)[1])
        for family in text_string_to_metric_families(fetch(metrics, "/metrics")):
            yield f"metric {family.name} {family.type}"
        for path in ("/livez", "/readyz"):
            fetch(metrics, path)
            yield f"route node GET {path}"
        for path, methods in json.loads(fetch(http, "/openapi.json"))["paths"].items():
            yield from (f"route gateway {method.upper()} {path}" for method in methods if method != "parameters")
    finally:
        run("down")


def static_entries():
    return {*python_entries(), *command_entries(), *setting_entries()}


def picklable_objects(kv):
    """Return one instance of each class that users may have pickled."""
    item = kv.put("pickled", {"a": 1}, ttl=60, consistency="strong")
    errors = [
        error("text") for error in vars(kvclient).values() if inspect.isclass(error) and issubclass(error, Exception)
    ]
    operations = [kvclient.Put(1, etag="e"), kvclient.Delete("e"), kvclient.Add(1, least=0), kvclient.Check("e")]
    others = [
        kv.new_operation_id(),
        kvclient.RawJson("[1]"),
        kv.health(),
        kvclient.EtagMismatch("text", item, "pickled"),
    ]
    return [item, *errors, *operations, *others]


def manual_words(root=ROOT):
    pages = [root / "README.md", *(page for page in root.glob("docs/**/*.md") if "development" not in page.parts)]
    return {word for page in pages for word in re.findall(r"\w+", page.read_text())}


def is_documented(entry, words):
    """Return whether `entry` is promised. A Python name is promised only if each of its parts is among `words`."""
    kind, name, *_ = entry.split()
    return kind != "python" or words.issuperset(name.split("."))


def recorded():
    """Return the entries of the last release."""
    return set((RELEASES / "surface.txt").read_text().splitlines())


def record():
    import kvclient.sync

    with tempfile.TemporaryDirectory() as directory:
        entries, ports = static_entries(), free_ports(5)
        for entry in running_entries(Path(directory), ports):
            entries.add(entry)
            if entry == "route node GET /livez":  # the cluster is still running
                with kvclient.sync.connect(f"127.0.0.1:{ports[0]}") as kv:
                    (RELEASES / "objects.pickle").write_bytes(pickle.dumps(picklable_objects(kv)))
    words = manual_words()
    (RELEASES / "surface.txt").write_text("".join(f"{one}\n" for one in sorted(entries) if is_documented(one, words)))


if __name__ == "__main__":
    record()
