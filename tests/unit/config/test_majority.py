""" "majority" is the default of `w` and `r`, and is written only in forms that release 0.13 can read (R257, R265)."""

from __future__ import annotations

import tomllib
from dataclasses import replace
from pathlib import Path

import pytest

from kvclient.errors import ConfigError
from kvnode.config import StoreConfig, local, parse, starter, store_tables
from kvnode.core.store_record import FileMemory, merge, observe
from kvnode.local import plan, saved_config, statefile
from kvnode.local.embedded import LocalCluster
from kvnode.local.overrides import Overrides, of_options
from kvnode.local.replication import Replication
from kvnode.server.storage.data_dir import DataDirectory
from kvnode.tools.admin import store_summary

NODES = '[cluster]\nname = "c"\n' + "".join(
    f'[[nodes]]\nid = "n{n}"\nhost = "127.0.0.1"\nport = {n}\n' for n in range(1, 6)
)


def stores(text):
    return parse(NODES + text, Path()).stores


def w_of(config):
    return {store.w for store in config.stores.values()}


def r_of(config):
    return {store.r for store in config.stores.values()}


def test_a_majority_follows_each_stores_own_replicas():
    parsed = stores("[stores.five]\nreplicas = 5\n[stores.one]\nreplicas = 1")
    assert {name: (store.w, store.write_copies) for name, store in parsed.items()} == {
        "default": ("majority", 2),
        "five": ("majority", 3),
        "one": ("majority", 1),
    }
    assert parsed["five"].with_quorums(2, 0, 0).write_copies == 2


def test_a_number_is_inherited_unless_a_store_states_the_word():
    config = parse(NODES + '[stores.default]\nw = 1\n[stores.cache]\n[stores.orders]\nw = "majority"', Path())
    assert [store.w for store in config.stores.values()] == [1, 1, "majority"]
    assert plan.checked(config).stores == config.stores
    assert stores(store_tables.to_toml(as_a_command_sees(config.stores))) == config.stores


def as_a_command_sees(declared):
    return store_tables.from_welcome(store_tables.to_welcome(declared), with_ring=True)


@pytest.mark.parametrize("value", ['"most"', '"2"', "0", "true"])
def test_another_value_is_refused_with_the_choices(value):
    with pytest.raises(ConfigError, match='expected "majority", or an integer from 1 to 7'):
        stores(f"[stores.default]\nw = {value}")


def test_no_file_that_we_write_or_ship_states_the_default():
    config = local(3)
    texts = [starter.cluster_file(config, "title", is_full=is_full) for is_full in (False, True)]
    texts.append(Path(__file__).parents[3].joinpath("cluster.toml").read_text())
    assert all('# w = "majority"' in text and '# r = "majority"' in text for text in texts)
    texts += [config.to_toml(), store_tables.to_toml(as_a_command_sees(config.stores))]
    stated = {key for text in texts for table in tomllib.loads(text)["stores"].values() for key in table}
    assert stated.isdisjoint({"w", "r", "consistency"})


@pytest.mark.parametrize(
    ("default", "own", "r"),
    [
        ("", "", "majority"),
        ("", "r = 1", 1),
        ("", "w = 2", 1),
        ("", 'consistency = "eventual"', 1),
        ('consistency = "eventual"', "", 1),
        ('consistency = "strong"', "", "majority"),
        ('consistency = "strong"', 'consistency = "eventual"', 1),
        ("w = 1", 'w = "majority"', "majority"),
        ('consistency = "eventual"', 'consistency = "strong"', 1),
        ("r = 2", "", 2),
        ("r = 1", 'r = "majority"', "majority"),
    ],
)
def test_r_follows_what_the_file_states_and_survives_a_rewrite(default, own, r):
    config = parse(NODES + f"[stores.default]\n{default}\n[stores.own]\n{own}", Path())
    assert config.stores["own"].r == r
    assert plan.checked(config).stores == config.stores
    assert stores(store_tables.to_toml(as_a_command_sees(config.stores))) == config.stores
    assert ('r = "majority"' in config.to_toml()) == ('r = "majority"' in own)


def test_a_majority_for_r_beside_a_number_for_w_is_refused():
    with pytest.raises(ConfigError, match=r'stores.cache. r = "majority" needs w = "majority", but w is 1'):
        stores('[stores.default]\nr = "majority"\n[stores.cache]\nw = 1')
    with pytest.raises(ConfigError, match="-r majority needs -w majority"):
        Replication(w=2, r="majority").applied_to(local(3))


def test_the_default_of_r_follows_the_option_for_w():
    classic = Replication(w=2).applied_to(local(3))
    assert r_of(classic) == {1}
    assert r_of(Replication(w="majority").applied_to(classic)) == {"majority"}
    assert r_of(Replication(w="majority", r=1).applied_to(classic)) == {1}


def test_a_reload_keeps_the_r_that_the_options_have_given_each_store():
    file = parse(NODES + '[stores.default]\nw = 1\n[stores.safe]\nw = "majority"', Path())
    for option in (Replication(r=1), Replication(r=2)):
        assert of_options(file, None, option, ()).for_reload(file).stores == option.applied_to(file).stores


@pytest.mark.parametrize("setting", ["w = 1", 'consistency = "eventual"'])
def test_the_option_for_r_applies_to_a_store_with_another_default_for_it(setting):
    file = parse(NODES + f"[stores.cache]\n{setting}\n[stores.own]\nr = 3", Path())
    changed = Replication(r=2).applied_to(file).stores
    assert {name: store.r for name, store in changed.items()} == {"default": 2, "cache": 2, "own": 3}


@pytest.mark.parametrize(("w", "r"), [("majority", "majority"), ("majority", 1), (1, 1), (2, 2)])
def test_a_backup_has_no_word_for_r_and_reads_back_unchanged(w, r):
    tables = store_tables.to_tables({"default": StoreConfig(w=w, r=r)})
    saved = store_tables.portable(tables)["default"]
    assert saved.get("r") != "majority"
    assert store_tables.from_portable(saved) == tables["default"]


@pytest.mark.parametrize(("applied", "merged"), [({}, "majority"), ({"r": 2}, 2), ({"w": 2}, 1)])
def test_the_new_default_of_r_undoes_nothing_that_was_applied(applied, merged):
    file = store_tables.to_tables({"default": StoreConfig()})
    before = {"default": file["default"] | {"r": 1}}
    changed_in = {"default": dict.fromkeys(applied, 2)}
    current = {"default": before["default"] | applied}
    assert merge(FileMemory(before, changed_in), file, current, changed_in)["default"]["r"] == merged


@pytest.mark.parametrize("w", ["majority", 1, 2])
def test_a_stored_table_has_a_number_and_reads_back_unchanged(w):
    tables = store_tables.to_tables({"default": StoreConfig(w=w)})
    for stored in (store_tables.encoded(tables), store_tables.without_defaults(tables)):
        assert stored["default"].get("w", 1) == (2 if w == 2 else 1)
        assert store_tables.with_defaults(stored) == tables


@pytest.mark.parametrize(("remembered", "applied", "merged"), [(1, 1, "majority"), (1, 2, 2), (2, 2, "majority")])
def test_the_new_default_replaces_only_a_1_or_a_number_that_was_deleted_from_the_file(remembered, applied, merged):
    before, file, current = (
        store_tables.with_defaults({"default": {"w": w}}) for w in (remembered, "majority", applied)
    )
    changed_in = {"default": {"w": 2}}
    assert merge(FileMemory(before, changed_in), file, current, changed_in)["default"]["w"] == merged


def test_deleting_a_number_that_was_applied_from_the_file_is_an_edit():
    started, applied, file = (store_tables.with_defaults({"default": {"w": w}}) for w in (1, 2, "majority"))
    changed_in = {"default": {"w": 2}}
    memory = observe(FileMemory(started, {}), applied, applied, changed_in)
    assert merge(memory, file, applied, changed_in) == file


@pytest.mark.parametrize(("applied", "merged"), [("majority", 1), (2, 2)])
def test_a_number_for_w_in_the_file_keeps_an_r_that_was_applied(applied, merged):
    before, file, current = (
        store_tables.to_tables({"default": StoreConfig(**given)}) for given in ({}, {"w": 2}, {"r": applied})
    )
    changed_in = {"default": {"r": 2}}
    assert merge(FileMemory(before, changed_in), file, current, changed_in)["default"]["r"] == merged


@pytest.mark.parametrize(("written", "given", "reloaded"), [("majority", 2, 2), (1, "majority", 1)])
def test_a_number_for_w_in_the_file_keeps_an_option_for_r_that_suits_it(written, given, reloaded):
    file = Replication(r=written).applied_to(local(3))
    recorded = of_options(file, None, Replication(r=given), ())
    assert r_of(recorded.for_reload(Replication(w=2).applied_to(file))) == {reloaded}


def test_init_shows_the_r_of_a_number_for_w_only_as_a_comment():
    text = starter.cluster_file(Replication(w=2).applied_to(local(3)), "title", is_full=False)
    assert tomllib.loads(text)["stores"]["default"] == {"replicas": 3, "w": 2}
    assert "\n# r = 1 " in text


@pytest.mark.parametrize(("written", "given"), [("majority", 1), (1, "majority")])
def test_the_state_file_records_an_option_as_numbers(written, given):
    file = Replication(w=written).applied_to(local(3))
    recorded = of_options(file, None, Replication(w=given), ())
    assert [type(size) for size in recorded.quorums["w"]] == [int, int]
    assert recorded.replication(file) == Replication(w=given)


class TestTheSavedCopyOfRelease012:
    @pytest.fixture(autouse=True)
    def _saved(self, tmp_path, monkeypatch):
        monkeypatch.chdir(tmp_path)
        self.directory = tmp_path / ".kvnode"
        self.directory.mkdir()
        (self.directory / statefile.LOCK_FILE).touch()
        old = Replication(w=1).applied_to(local(3, self.directory))
        limits = replace(old.limits, commit_delay_s=0.02, registers_max=65536, register_bytes_max=64 << 20)
        old = replace(old, limits=limits)
        (self.directory / statefile.CONFIG_FILE).write_text(old.to_toml())

    def test_gets_the_new_defaults(self):
        assert w_of(plan.make()) == r_of(plan.make()) == {"majority"}
        assert plan.make().limits == local(3).limits

    def local_cluster(self, text):
        """Return the configuration with which a `LocalCluster` of the saved cluster's file, plus `text`, starts."""
        file = self.directory.parent / "own.toml"
        file.write_text(local(3, self.directory).to_toml().partition("[limits]")[0] + text)
        return LocalCluster(directory=self.directory, config=file)._config(self.directory)

    def test_opens_in_a_local_cluster_with_its_file(self):
        config = self.local_cluster("")
        assert (w_of(config), config.limits) == ({"majority"}, local(3).limits)

    def test_takes_the_limits_of_a_local_clusters_file(self):
        limits = self.local_cluster("[limits]\nregisters_max = 65536\nkey_queue_max = 77").limits
        assert limits == replace(local(3).limits, registers_max=65536, key_queue_max=77)

    def test_gets_them_although_its_ring_differs_from_the_file(self, tmp_path):
        file = tmp_path / "cluster.toml"
        file.write_text(local(4, self.directory).to_toml())
        node = DataDirectory.open(
            self.directory / "n1", cluster="local", node="n1", random_bits=lambda _: 1, volatile=False
        )
        node.mark_bound()
        node.close()
        planned = plan.make()
        assert (len(planned.nodes), w_of(planned)) == (3, {"majority"})

    def test_keeps_w_1_from_the_first_start_with_that_option(self):
        saved_config.save(self.directory, plan.make(replication=Replication(w=1)))
        assert w_of(plan.make()) == {1}
        assert w_of(plan.make(replication=Replication(w="majority"))) == {"majority"}

    def test_keeps_the_w_1_of_the_file_that_it_was_made_from(self, tmp_path):
        file = tmp_path / "own.toml"
        file.write_text(NODES + "[stores.statestore]\nw = 1")
        used = Overrides(data_dir=str(self.directory))
        statefile.save(self.directory, statefile.State(0, "", "", "", (), origin=str(file), overrides=used))
        assert [name for name, store in plan.make().stores.items() if store.w == 1] == ["statestore"]


class TestTheSavedCopyOfRelease013:
    @pytest.fixture(autouse=True)
    def _saved(self, tmp_path, monkeypatch):
        monkeypatch.chdir(tmp_path)
        self.directory = tmp_path / ".kvnode"
        self.directory.mkdir()
        (self.directory / statefile.LOCK_FILE).touch()
        text = Replication(r=1).applied_to(local(3, self.directory)).to_toml()
        stated = text.replace("\nr = 1\n", '\nr = 1\nconsistency = "eventual"\n')
        heading = "# kvnode saved this copy of its settings, and overwrites it.\n"
        (self.directory / statefile.CONFIG_FILE).write_text(heading + stated)

    def test_gets_the_new_default(self):
        assert r_of(plan.make()) == {"majority"}

    def test_keeps_r_1_from_the_first_start_with_that_option(self):
        saved_config.save(self.directory, plan.make(replication=Replication(r=1)))
        assert r_of(plan.make()) == {1}
        assert r_of(plan.make(replication=Replication(r="majority"))) == {"majority"}

    def test_keeps_the_r_1_of_the_file_that_it_was_made_from(self, tmp_path):
        file = tmp_path / "own.toml"
        file.write_text(NODES + "[stores.statestore]\nr = 1")
        used = Overrides(data_dir=str(self.directory))
        statefile.save(self.directory, statefile.State(0, "", "", "", (), origin=str(file), overrides=used))
        assert [name for name, store in plan.make().stores.items() if store.r == 1] == ["statestore"]


def risks(text):
    return [line for line in store_summary.quorum_lines(store_tables.to_welcome(stores(text))) if "N=" not in line]


def test_one_line_names_the_stores_that_can_lose_a_write():
    safe = '[stores.locks]\nw = 1\nconsistency = "strong"\n[stores.sets]\ntype = "set"\nw = 2\nr = 2\n'
    assert risks(safe) == []
    (line,) = risks(safe + '[stores.a]\nw = 1\nr = 3\n[stores.b]\nw = 2\nr = 2\n[stores.c]\ndurability = "os"')
    assert line.startswith("stores 'a', 'b', 'c' can lose an acknowledged write")
    (line,) = risks('[stores.a]\nq1 = 3\nq2 = 1\nconsistency = "strong"')
    assert line.endswith("raise q2 to a majority")


def test_one_line_names_the_stores_whose_default_reads_can_be_stale():
    safe = '[stores.two]\nr = 2\n[stores.strong]\nr = 1\nconsistency = "strong"\n[stores.sets]\ntype = "set"\n'
    assert risks(safe) == []
    (line,) = risks(safe + '[stores.a]\nr = 1\n[stores.b]\nconsistency = "eventual"')
    assert line.startswith("stores 'a', 'b' can return stale values: to prevent that, remove any number for r")


@pytest.mark.parametrize(
    ("table", "remedy"),
    [("replicas = 2", "use three replicas"), ("q1 = 3", "the default q1 and q2"), ("q2 = 3", "the default q1 and q2")],
)
def test_a_store_that_one_dead_node_stops_is_named_with_its_remedies(table, remedy):
    (line,) = risks(f"[stores.a]\n{table}")
    assert line.startswith("store 'a': one dead node stops default writes")
    assert remedy in line
    assert "w = 1" in line
