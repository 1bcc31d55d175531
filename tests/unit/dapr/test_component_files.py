"""Loading Dapr component files: supported settings are applied, and unsupported ones are never silently ignored."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvclient import ConfigError
from kvnode.dapr import component_files
from kvnode.dapr.settings import DaprStore

COMPONENT = """
apiVersion: dapr.io/v1alpha1
kind: Component
metadata:
  name: orders
spec:
  type: state.kvnode
  version: v1
  metadata: {entries}
{more}
"""


def load(directory: Path, entries: str = "[]", more: str = "", *, app_id: str = "", namespace: str = "") -> object:
    (directory / "orders.yaml").write_text(COMPONENT.format(entries=entries, more=more))
    return component_files.load(directory, app_id, namespace=namespace)


def test_a_component_names_a_store(tmp_path: Path) -> None:
    assert load(tmp_path) == {"orders": DaprStore("orders", "orders")}


def test_component_metadata_configures_the_store(tmp_path: Path) -> None:
    entries = (
        "[{name: store, value: shop}, {name: ttlInSeconds, value: '60'}, {name: consistency, value: strong}, "
        "{name: KEYPREFIX, value: Mine}]"
    )
    assert load(tmp_path, entries) == {"orders": DaprStore("orders", "shop", "mine||", 60.0, "strong")}


@pytest.mark.parametrize(
    ("word", "app_id", "namespace", "prefix"),
    [
        ("appid", "app", "", "app||"),
        ("appid", "", "", ""),
        ("appid", "Case", "", "Case||"),
        ("name", "app", "", "orders||"),
        ("namespace", "app", "prod", "prod.app||"),
        ("namespace", "app", "", "app||"),
        ("none", "app", "", ""),
        ("SHARED", "app", "", "shared||"),
    ],
)
def test_key_prefixes_follow_daprs_rules(tmp_path: Path, word: str, app_id: str, namespace: str, prefix: str) -> None:
    stores = load(tmp_path, f"[{{name: keyPrefix, value: {word}}}]", app_id=app_id, namespace=namespace)
    assert stores == {"orders": DaprStore("orders", "orders", prefix)}


@pytest.mark.parametrize(("text", "ttl_s"), [("-1", 0.0), ("0", 0.0), ("5", 5.0), ('""', None)])
def test_a_default_ttl_may_be_never(tmp_path: Path, text: str, ttl_s: float | None) -> None:
    assert load(tmp_path, f"[{{name: ttlInSeconds, value: {text}}}]") == {
        "orders": DaprStore("orders", "orders", "", ttl_s)
    }


@pytest.mark.parametrize(
    ("word", "app_id", "namespace"),
    [("mine|", "app", ""), ("appid", "app|", ""), ("appid", "a||b", ""), ("namespace", "app|", "prod")],
)
def test_a_prefix_that_could_collide_with_another_is_rejected(
    tmp_path: Path, word: str, app_id: str, namespace: str
) -> None:
    with pytest.raises(ConfigError, match=r"the key prefix .* must not contain"):
        load(tmp_path, f"[{{name: keyPrefix, value: '{word}'}}]", app_id=app_id, namespace=namespace)


def test_a_store_is_loaded_only_for_apps_in_its_scopes(tmp_path: Path) -> None:
    assert load(tmp_path, more="scopes: [one, two]", app_id="two") != {}
    assert load(tmp_path, more="scopes: [one, two]", app_id="three") == {}
    assert load(tmp_path, more="scopes: []", app_id="three") != {}


def test_a_scoped_store_logs_a_warning_if_the_gateway_has_no_app_id(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    assert load(tmp_path, more="scopes: [one, two]", app_id="three") == {}
    assert not caplog.records
    assert load(tmp_path, more="scopes: [one, two]") == {}
    assert 'component "orders" is skipped: it is scoped to one, two, and the gateway has no app id' in caplog.text


def test_documents_for_other_programs_are_skipped(tmp_path: Path) -> None:
    (tmp_path / "many.yml").write_text(
        "kind: Component\nmetadata: {name: bus}\nspec: {type: pubsub.redis}\n---\n---\nkind: Resiliency\n"
    )
    (tmp_path / "notes.txt").write_text("kind: [")
    assert load(tmp_path) == {"orders": DaprStore("orders", "orders")}


@pytest.mark.parametrize("expected", ["'false'", "'true'", "true"])
def test_the_gateway_ignores_actor_state_store(tmp_path: Path, expected: str) -> None:
    entries = f"[{{name: actorStateStore, value: {expected}}}]"
    assert load(tmp_path, entries) == {"orders": DaprStore("orders", "orders")}


@pytest.mark.parametrize(
    ("entries", "more", "expected"),
    [
        ("[{name: redisHost, value: x}]", "", '"redisHost" is not supported; supported names are store, keyPrefix'),
        ("[{name: store, secretKeyRef: {name: a, key: b}}]", "", "secretKeyRef, which is not supported"),
        ("[{name: store, envRef: A}]", "", "envRef, which is not supported"),
        ("[{name: store, value: [1]}]", "", "store must be a string or an integer, not [1]"),
        ("[{name: store, value: true}]", "", "store must be a string or an integer, not True"),
        ("[{name: store, value: a}, {name: Store, value: b}]", "", "store is given twice"),
        ("[{name: store, value: ''}]", "", "store must be 1 to 128 bytes"),
        ("[{name: ttlInSeconds, value: soon}]", "", 'must be an integer from -1 (never) to 2147483647, not "soon"'),
        (
            "[{name: ttlInSeconds, value: -2}]",
            "",
            'ttlInSeconds must be an integer from -1 (never) to 2147483647, not "-2"',
        ),
        ("[{name: ttlInSeconds, value: 2147483648}]", "", "to 2147483647"),
        ("[{name: consistency, value: weak}]", "", 'consistency must be one of eventual, quorum, strong, not "weak"'),
        ("[{name: keyPrefix, value: 'a||b'}]", "", 'keyPrefix "a||b" must not contain "||"'),
        ("{store: x}", "", "spec.metadata must be a list"),
        ("[x]", "", "entry 1 of spec.metadata must be a mapping, not 'x'"),
        ("[]", "scopes: one", "scopes must be a list of app ids, not 'one'"),
        ("[]", "auth: {secretStore: vault}", "auth names a secret store"),
    ],
)
def test_an_invalid_setting_is_rejected_with_its_file_component_and_value(
    tmp_path: Path, entries: str, more: str, expected: str
) -> None:
    with pytest.raises(ConfigError) as refused:
        load(tmp_path, entries, more)
    assert str(refused.value).startswith(f'{tmp_path / "orders.yaml"}: component "orders"')
    assert expected in str(refused.value)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("kind: [", "not valid YAML"),
        ("- a\n", "the document must be a mapping, not ['a']"),
        ("kind: Component\n", "spec must be a mapping, not None"),
        ("kind: Componet\nspec: {type: state.kvnode}\n", "is 'Componet': set it to Component"),
        ("kind: Component\nspec: {type: 5}\n", "spec.type must be a non-empty string, not 5"),
        (
            "kind: Component\nmetadata: {}\nspec: {type: state.kvnode}\n",
            "metadata.name must be a non-empty string, not None",
        ),
        ("kind: Component\nmetadata: {name: a}\nspec: {type: state.redis}\n", "set it to state.kvnode"),
        ("kind: Component\nmetadata: {name: a}\nspec: {type: state.kvnode, version: v2}\n", 'only "v1" is supported'),
        ("a: !!python/object:os.system {}\n", "not valid YAML"),
        ("&a [*a]\n", "after expanding its aliases"),
    ],
)
def test_a_malformed_file_is_rejected(tmp_path: Path, text: str, expected: str) -> None:
    (tmp_path / "bad.yaml").write_text(text)
    with pytest.raises(ConfigError) as refused:
        component_files.load(tmp_path, "", namespace="")
    assert str(tmp_path / "bad.yaml") in str(refused.value)
    assert expected in str(refused.value)


def test_duplicate_component_names_are_rejected(tmp_path: Path) -> None:
    (tmp_path / "a.yaml").write_text(COMPONENT.format(entries="[]", more=""))
    with pytest.raises(ConfigError, match='duplicate component name "orders"'):
        load(tmp_path)


def test_a_missing_directory_and_an_oversized_file_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="No such file"):
        component_files.load(tmp_path / "nowhere", "", namespace="")
    (tmp_path / "big.yaml").write_bytes(b"#" * (component_files.FILE_BYTES_MAX + 1))
    with pytest.raises(ConfigError, match="more than 1048576 bytes"):
        component_files.load(tmp_path, "", namespace="")
