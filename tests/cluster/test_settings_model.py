"""A state machine edits the file of a local cluster and runs commands, and a model says what the user has asked for.

After each step, calls observe W, R and the TTL. Each must be what the user last asked for, or the command must have
said that it is not. Following its advice must then make it so. SETTINGS_SEQUENCES=50 runs more sequences.
"""

from __future__ import annotations

import os
import random
import re
import shlex
import shutil
import time
from contextlib import suppress
from dataclasses import replace
from functools import partial

import pytest
from click.testing import CliRunner

import kvclient.sync
from kvnode.config import StoreConfig
from kvnode.local import daemon, plan, statefile
from kvnode.server.cluster.timings import TICK_S
from kvnode.server.cluster.view import View
from kvnode.tools.cli.app import cli

pytestmark = pytest.mark.slow
SEEDS = range(int(os.environ.get("SETTINGS_SEQUENCES", "0"))) or (25, 33)
"""By default, two sequences that return to an earlier value after `apply`, one of them through the options of `up`."""
STEPS = 12
VALUES = {"w": (1, 2, 3), "r": (1, 2, 3), "ttl": (0, 3600, 7200)}
WHILE_UP = {
    "edit": 6,
    "undo": 3,
    "comment": 1,
    "apply": 3,
    "down": 3,
    "reload": 2,
    "status": 2,
    "restart": 1,
    "replace": 1,
}
WHILE_DOWN = {"edit": 1, "undo": 2, "up": 3}
"""The weights of the steps."""
SELECTIONS = ("folder", "KVNODE_URL", "--address")


def changes_in(text, after):
    """Return the changes of the default store that `text` lists in parentheses `after` some words."""
    listed = "".join(re.findall(rf"{after} \((.*?)\)", text))
    return {key: (int(was), int(now)) for key, was, now in re.findall(r"default\] (\w+): (\d+) -> (\d+)", listed)}


def succeeds(call):
    """Repeat a call until it succeeds, because a node that was paused needs a moment."""
    until_s = time.monotonic() + 60
    while time.monotonic() < until_s:
        with suppress(kvclient.KvError):
            return call(timeout=5)
        time.sleep(0.05)
    return call(timeout=5)


class Machine:
    """A folder with three nodes, and the model of their settings."""

    def __init__(self):
        # With one partition, all keys have the same primary.
        self.config = replace(plan.on_free_ports(plan.default(3)), partitions=1)
        self.replicas = [self.config.nodes[index] for index in View(self.config, 0).preference[0]]
        self.versions = [{"w": 1, "r": 1, "ttl": 0}]
        """The contents of the file that `undo` returns to, and the present one."""
        self.options = {}
        """For each option of `up` that lasts: the file's value at that time, and the option's."""
        self.used = {}
        """The settings in effect according to the last command, or nothing while the cluster is down."""
        self.advice = ""
        self.selections = random.Random(0)
        """Draws how each command selects the cluster, which must make no difference."""
        self.write()

    @property
    def file(self):
        return self.versions[-1]

    @property
    def asked(self):
        return self.file | {key: given for key, (was, given) in self.options.items() if self.file[key] == was}

    def write(self, comment=""):
        print(f"the file has {self.file} {comment}")
        store = StoreConfig(w=self.file["w"], r=self.file["r"], ttl_s=self.file["ttl"])
        plan.DEFAULT_CONFIG.write_text(replace(self.config, stores={"default": store}).to_toml() + comment)

    def run(self, *words):
        selection = self.selections.choice(SELECTIONS)
        host = self.selections.choice(["127.0.0.1", "localhost"])
        address = f"{host}:{self.selections.choice(self.config.nodes).port}"
        url = f"kvnode://{address}" if selection == "KVNODE_URL" else None
        if selection == "--address" and words[0] in ("status", "apply", "replace"):
            words += ("--address", address)
        result = CliRunner().invoke(cli, words, env={"KVNODE_URL": url}, catch_exceptions=False)
        print(f"$ KVNODE_URL={url or ''} kvnode", *words, f"\n{result.output}")
        assert result.exit_code == 0
        return result.output

    def believe(self, output):
        """Take a command's output at its word. `observe` then compares that with the nodes."""
        pending = changes_in(output, "not in effect")
        assert {key: now for key, (_, now) in pending.items()} == {key: self.asked[key] for key in pending}
        self.used = self.asked | {key: was for key, (was, _) in pending.items()}
        for w, r in re.findall(r"W=(\d), R=(\d)", output):
            assert (int(w), int(r)) == (self.used["w"], self.used["r"])
        self.advice = next((line for line in output.splitlines() if "not in effect" in line), "")

    def observe(self):
        """Check that a put needs exactly W running nodes and a get R, and that a value gets the TTL."""
        control = partial(statefile.send_request, plan.DEFAULT_DATA_DIR, 60)
        with kvclient.sync.connect(self.replicas[0].address, connect_timeout=60) as kv:
            succeeds(partial(kv.put, "expiring", 1, consistency="strong"))
            expires_at = succeeds(partial(kv.get, "expiring", consistency="strong")).expires_at
            hours = round((expires_at.timestamp() - time.time()) / 3600) if expires_at else 0
            assert hours * 3600 == self.used["ttl"]
            for running in (2, 1):
                control(do="pause", node=self.replicas[running].id)
                for key, call in {"w": partial(kv.put, f"k{running}", 1), "r": partial(kv.get, "absent")}.items():
                    if running == self.used[key]:
                        succeeds(call)
                    elif running == self.used[key] - 1:
                        with suppress(kvclient.KvError):
                            call(timeout=0.15)
                            pytest.fail(f"{key} should be {self.used[key]}, but a call needed only {running}")
            for node in self.replicas[1:]:
                control(do="resume", node=node.id)

    # -- the steps

    def step(self, name, **arguments):
        getattr(self, name)(**arguments)
        if self.used:
            self.observe()

    def edit(self, **values):
        self.versions.append(self.file | values)
        self.write()

    def undo(self):
        self.versions = self.versions[:-1] or self.versions
        self.write()

    def comment(self):
        self.write("# a comment\n")

    def up(self, **options):
        self.options = {key: (self.file[key], given) for key, given in options.items()}
        self.believe(self.run("up", "-d", "--no-gateway", *(f"-{key}{given}" for key, given in options.items())))

    def down(self):
        self.run("down")
        self.used = {}

    def status(self):
        self.believe(self.run("status", "--wait=60"))

    def restart(self, node):
        self.believe(self.run("restart", node))

    def reload(self):
        self.options = {key: (was, given) for key, (was, given) in self.options.items() if self.file[key] == was}
        self.believe(self.run("reload"))

    def apply(self):
        self.options = {}
        self.run("status", "--wait=60")  # the first change of a setting needs every node (R120)
        self.believe(self.run("apply", "--yes", "--unchanged-ok"))

    def replace(self, node):
        self.run("status", "--wait=60")
        self.run("kill", node)
        shutil.rmtree(plan.DEFAULT_DATA_DIR / node)
        self.believe(self.run("replace", node, "--yes"))

    def follow_advice(self):
        asked = self.asked
        if edits := changes_in(self.advice, "edit the file"):
            self.edit(**{key: now for key, (_, now) in edits.items()})
        command, *_ = shlex.split(re.search(r"run `kvnode (.*?)`", self.advice)[1])
        getattr(self, command)()
        assert self.used == asked


@pytest.fixture
def machine(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    yield Machine()
    with suppress(statefile.LocalError):
        daemon.stop(tmp_path / plan.DEFAULT_DATA_DIR)


def draw_arguments(rng, step):
    if step == "edit":
        return {key: rng.choice(VALUES[key]) for key in rng.sample(list(VALUES), rng.randint(1, 3))}
    if step == "up":
        return {key: rng.choice(VALUES[key]) for key in rng.choice(["", "", "w", "wr"])}
    return {"node": rng.choice(["n1", "n2", "n3"])} if step in ("restart", "replace") else {}


@pytest.mark.parametrize("seed", SEEDS)
def test_each_setting_is_as_asked_or_is_named_with_advice_that_applies_it(machine, seed):
    rng = random.Random(seed)
    machine.selections.seed(seed)
    for step in ("edit", "up"):
        machine.step(step, **draw_arguments(rng, step))
    for _ in range(STEPS):
        weights = WHILE_UP if machine.used else WHILE_DOWN
        (step,) = rng.choices(list(weights), list(weights.values()))
        machine.advice = ""
        machine.step(step, **draw_arguments(rng, step))
        if rng.random() < 0.7 and machine.advice:
            machine.step("follow_advice")


def test_a_file_that_is_put_back_after_apply_takes_effect_at_the_next_start(machine):
    """R122"""
    machine.edit(w=2, r=2)
    machine.up()
    machine.edit(w=1, r=1)
    machine.step("apply")
    time.sleep(TICK_S)  # a node notes its reload at its next tick
    machine.down()
    machine.undo()
    machine.step("up")
    assert machine.used == machine.file


def test_a_reload_keeps_each_option_of_up_until_the_file_sets_it(machine):
    machine.up(w=2, r=2)
    machine.edit(w=3)
    machine.step("reload")
    assert (machine.used["w"], machine.used["r"]) == (3, 2)
    machine.undo()
    machine.step("reload")
    assert (machine.used["w"], machine.used["r"]) == (machine.file["w"], 2)


def test_no_advice_undoes_the_options_of_up(machine):
    machine.up(w=2, r=2)
    machine.comment()
    machine.restart("n1")
    assert machine.advice == ""
    machine.edit(ttl=3600)
    machine.status()
    machine.step("follow_advice")
    assert machine.used == {"w": 2, "r": 2, "ttl": 3600}
