"""Loads Dapr component files (`--resources-path`) into `DaprStore`s, with the same names and defaults as a sidecar.

An unsupported setting is an error that names the file and the component, because silently ignoring it would drop a
guarantee. Documents that are not state store components belong to other programs and are skipped.

A component has `spec.type: state.kvnode` and these optional entries in `spec.metadata`:

- `store`: the store in the cluster, 1 to 128 bytes. Defaults to the component's name.
- `keyPrefix`: `appid` (default), `name`, `namespace`, `none`, or a literal prefix.
- `ttlInSeconds`: the default TTL of writes. -1 or 0 means no expiry.
- `consistency`: the default consistency: `eventual`, `quorum` or `strong`.
- `actorStateStore`: whether sidecars keep actors and workflows in the store. The gateway ignores it.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import yaml

from kvclient import ConfigError, Consistency
from kvclient.wire.values import STORE_BYTES_MAX
from kvnode.dapr.settings import SEPARATOR, TYPE, DaprStore

VERSIONS = ("", "v0", "v1")
FILE_BYTES_MAX = 1 << 20
FILES_MAX = 1000
NESTING_MAX = 64
VALUES_MAX = 100_000
"""Maximum number of values in a YAML file once its aliases are expanded.

Every 64 characters of a long string count as one value.
"""
_SUFFIXES = (".yaml", ".yml")
TTL_S_MAX = 2**31 - 1
_log = logging.getLogger("kvnode.dapr")
_PROPERTIES = ("store", "keyPrefix", "ttlInSeconds", "consistency")
_ACTORS = "actorStateStore"
_CONSISTENCIES: tuple[Consistency, ...] = ("eventual", "quorum", "strong")


def key_prefix(setting: str, name: str, app_id: str, namespace: str) -> str:
    """Return the key prefix, including its separator, for Dapr's `keyPrefix` setting. Raises ConfigError if it is
    invalid.
    """
    if SEPARATOR in setting:
        raise ConfigError(f'keyPrefix "{setting:.80}" must not contain "{SEPARATOR}", which separates it from the key')
    match setting.lower():
        case "" | "appid":
            chosen = app_id
        case "name":
            chosen = name
        case "namespace":
            chosen = f"{namespace}.{app_id}" if namespace else app_id
        case "none":
            chosen = ""
        case own:
            chosen = own
    if SEPARATOR in chosen or chosen.endswith(SEPARATOR[0]):
        # Otherwise key "|k" of app "a" would collide with key "k" of app "a|".
        raise ConfigError(f'the key prefix "{chosen:.80}" must not contain "{SEPARATOR}" or end in "{SEPARATOR[0]}"')
    return f"{chosen}{SEPARATOR}" if chosen else ""


def load(directory: Path, app_id: str, *, namespace: str | None = None) -> dict[str, DaprStore]:
    """Load the state stores that the component files in `directory` define for the app `app_id`.

    Files ending in .yaml or .yml, in any case, are read in name order, and each may contain several documents. A store
    whose `scopes` exclude `app_id` is skipped. `namespace` defaults to the NAMESPACE environment variable.

    Raises ConfigError, whose message names the file, the component and the invalid value.
    """
    namespace = os.environ.get("NAMESPACE", "") if namespace is None else namespace
    stores: dict[str, DaprStore] = {}
    for path, document in _documents(directory):
        try:
            store = _store(document, app_id, namespace)
            if store is not None and store.name in stores:
                raise ConfigError(f'duplicate component name "{store.name}"; rename one of the components')
        except ConfigError as error:
            raise ConfigError(f"{path}: {error}") from error
        if store is not None:
            stores[store.name] = store
    return stores


def _documents(directory: Path) -> Iterator[tuple[Path, object]]:
    try:
        paths = sorted(path for path in directory.iterdir() if path.suffix.lower() in _SUFFIXES and path.is_file())
    except OSError as error:
        raise ConfigError(f"the component files in {directory} cannot be read: {error.strerror}") from error
    if len(paths) > FILES_MAX:
        raise ConfigError(f"{directory} contains {len(paths)} component files; the limit is {FILES_MAX}")
    for path in paths:
        yield from ((path, document) for document in _parse_file(path))


def _parse_file(path: Path) -> list[object]:
    try:
        with path.open("rb") as file:
            raw = file.read(FILE_BYTES_MAX + 1)
        if len(raw) > FILE_BYTES_MAX:
            raise ConfigError(f"{path} has more than {FILE_BYTES_MAX} bytes, the limit for a component file")
        _check_expansion(path, raw)
        return list(yaml.safe_load_all(raw))
    except ConfigError:
        raise
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}") from error
    except (yaml.YAMLError, ValueError, RecursionError) as error:  # PyYAML raises ValueError for an invalid date.
        where = getattr(error, "problem_mark", None)
        line = f" in line {where.line + 1}" if where is not None else ""
        raise ConfigError(f"{path}: not valid YAML{line}: {getattr(error, 'problem', None) or error!s:.200}") from error


def _check_expansion(path: Path, raw: bytes) -> None:
    """Raise ConfigError if the YAML is too deep or too large once its aliases are expanded ("billion laughs")."""
    count = 0
    sizes: dict[str | None, int] = {}
    unfinished: list[tuple[str | None, int]] = []
    for event in yaml.parse(raw, getattr(yaml, "CSafeLoader", yaml.SafeLoader)):
        if isinstance(event, yaml.CollectionStartEvent):
            unfinished.append((event.anchor, count))
            sizes[event.anchor] = VALUES_MAX  # an alias to a collection inside itself expands without end
            count += 1
        elif isinstance(event, yaml.CollectionEndEvent):
            anchor, before = unfinished.pop()
            sizes[anchor] = count - before
        elif isinstance(event, yaml.ScalarEvent):
            sizes[event.anchor] = 1 + len(event.value) // 64
            count += sizes[event.anchor]
        elif isinstance(event, yaml.AliasEvent):
            count += sizes.get(event.anchor, 1)
        if len(unfinished) > NESTING_MAX:
            raise ConfigError(f"{path} is nested deeper than the limit of {NESTING_MAX} levels")
        if count > VALUES_MAX:
            raise ConfigError(f"{path} has more than the limit of {VALUES_MAX:,} values after expanding its aliases")


def _store(document: object, app_id: str, namespace: str) -> DaprStore | None:
    """Return the store that a YAML document defines, or None if it is not a state store or is scoped to other apps."""
    if document is None:
        return None
    component = _mapping(document, "the document")
    spec = component.get("spec")
    if (named := component.get("kind")) != "Component":
        if isinstance(spec, Mapping) and spec.get("type") == TYPE:
            raise ConfigError(f"the kind of a document with spec.type {TYPE} is {named!r:.80}: set it to Component")
        return None
    spec = _mapping(spec, "spec")
    kind = _text(spec.get("type"), "spec.type").lower()
    if not kind.startswith("state."):
        return None
    name = _text(_mapping(component.get("metadata"), "metadata").get("name"), "metadata.name")
    where = f'component "{name:.80}"'
    try:
        if kind != TYPE:
            raise ConfigError(f'spec.type is "{kind:.80}", which this gateway cannot serve: set it to {TYPE}')
        version = spec.get("version", "v1")
        if version not in VERSIONS:
            raise ConfigError(f'spec.version is "{version!s:.80}"; only "v1" is supported')
        if component.get("auth") is not None:
            raise ConfigError(f"auth names a secret store, but no setting of {TYPE} is a secret: remove it")
        properties = _properties(spec.get("metadata"))
        scopes = component.get("scopes") or []
        if not isinstance(scopes, list) or not all(isinstance(scope, str) for scope in scopes):
            raise ConfigError(f"scopes must be a list of app ids, not {scopes!r:.80}")
        if not scopes or app_id in scopes:
            return _make_store(name, properties, app_id, namespace)
    except ConfigError as error:
        raise ConfigError(f"{where}: {error}") from error
    if not app_id:  # No warning is needed with an app id: the store is then simply meant for other apps.
        _log.warning("%s is skipped: it is scoped to %s, and the gateway has no app id", where, ", ".join(scopes))
    return None


def _properties(raw: object) -> dict[str, str]:
    """Convert the `spec.metadata` list of a Dapr component file to a dictionary that maps names to values."""
    found: dict[str, str] = {}
    if not isinstance(raw or [], list):
        raise ConfigError(f"spec.metadata must be a list of names and values, not {raw!r:.80}")
    known = {name.lower(): name for name in (*_PROPERTIES, _ACTORS)}
    for number, item in enumerate(raw or [], 1):  # type: ignore[arg-type, var-annotated]
        entry = _mapping(item, f"entry {number} of spec.metadata")
        given = _text(entry.get("name"), f"the name of entry {number} of spec.metadata")
        name = known.get(given.lower())
        if name is None:
            raise ConfigError(f'"{given:.80}" is not supported; supported names are {", ".join(_PROPERTIES)}')
        for reference in ("secretKeyRef", "envRef"):
            if reference in entry:
                raise ConfigError(f"{name} uses {reference}, which is not supported: give a literal value")
        if name in found:
            raise ConfigError(f"{name} is given twice; remove one entry")
        value = entry.get("value")
        if name == _ACTORS:
            continue
        if isinstance(value, bool) or not isinstance(value, str | int):
            raise ConfigError(f"{name} must be a string or an integer, not {value!r:.80}")
        found[name] = str(value)
    return found


def _make_store(name: str, properties: Mapping[str, str], app_id: str, namespace: str) -> DaprStore:
    store = properties.get("store", name)
    if not 1 <= len(store.encode()) <= STORE_BYTES_MAX or "\0" in store:
        raise ConfigError(f"store must be 1 to {STORE_BYTES_MAX} bytes of UTF-8 without NUL, not {store!r:.80}")
    consistency = properties.get("consistency")
    chosen = next((setting for setting in _CONSISTENCIES if setting == consistency), None)
    if consistency is not None and chosen is None:
        raise ConfigError(f'consistency must be one of {", ".join(_CONSISTENCIES)}, not "{consistency:.80}"')
    prefix = key_prefix(properties.get("keyPrefix", ""), name, app_id, namespace)
    return DaprStore(name, store, prefix, _ttl_s(properties.get("ttlInSeconds")), chosen)


def _ttl_s(text: str | None) -> float | None:
    if text is None or not text.strip():
        return None
    try:
        seconds = int(text)
    except ValueError:
        seconds = TTL_S_MAX + 1
    if not -1 <= seconds <= TTL_S_MAX:
        raise ConfigError(f'ttlInSeconds must be an integer from -1 (never) to {TTL_S_MAX}, not "{text:.80}"')
    return float(max(seconds, 0))


def _mapping(raw: object, what: str) -> Mapping[str, Any]:
    if not isinstance(raw, dict):
        raise ConfigError(f"{what} must be a mapping, not {raw!r:.80}")
    return raw


def _text(raw: object, what: str) -> str:
    if not isinstance(raw, str) or not raw:
        raise ConfigError(f"{what} must be a non-empty string, not {raw!r:.80}")
    return raw
