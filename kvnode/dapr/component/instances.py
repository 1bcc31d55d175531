"""The saved settings of each state store (instance) that Dapr sidecars use through the pluggable component.

Each Dapr component file that uses this component creates one instance, configured by the properties in the sidecar's
Init call. A sidecar does not repeat Init when it reconnects, so the properties must survive a restart of the component.
They are saved in one small file that is replaced atomically. Only the properties that kvnode uses are saved, because
others may be secrets.

Invariant: when `Instances.save` returns, the properties are on disk.
"""

from __future__ import annotations

import difflib
import fcntl
import json
import os
from collections.abc import Mapping
from pathlib import Path

from kvclient import ConfigError
from kvclient.net.addressing.files import read_json
from kvnode.dapr import options
from kvnode.dapr.errors import Call, StateError
from kvnode.dapr.field_names import TTL_NAME
from kvnode.dapr.settings import DaprStore
from kvnode.util import files

INSTANCES_MAX = 256
TEXT_CHARS_MAX = 1024
"""Maximum characters in the name of a Dapr state store (an instance) or in one of its property values.

The limit keeps the saved settings of 256 instances within 1 MB.
"""
FILE_NAME = "instances.json"
LOCK_NAME = "instances.lock"
FORMAT = 1
DEFAULT_STORE = "default"

USED_PROPERTIES = ("store", "consistency", TTL_NAME)
"""The entries of a Dapr component file's `spec.metadata` that kvnode applies."""
SIDECAR_PROPERTIES = (
    "keyPrefix",
    "actorStateStore",
    "outboxPublishPubsub",
    "outboxPublishTopic",
    "outboxPubsub",
    "outboxDiscardWhenMissingState",
    "primaryEncryptionKey",
    "secondaryEncryptionKey",
)
"""The entries of a Dapr component file's `spec.metadata` that the sidecar applies itself. kvnode ignores them."""


def select_properties(properties: Mapping[str, str]) -> dict[str, str]:
    """Return those `properties` of a Dapr component file that kvnode applies, with their names spelled canonically.

    Names are case-insensitive, as everywhere in Dapr. Raises ConfigError for an unknown name or too long a value.
    """
    known = {name.lower(): name for name in (*USED_PROPERTIES, *SIDECAR_PROPERTIES)}
    used = {}
    for given, text in properties.items():
        name = known.get(given.lower())
        if name is None:
            near = difflib.get_close_matches(given.lower(), known, n=1)
            hint = (
                f"; did you mean {known[near[0]]}?" if near else f"; supported names are {', '.join(USED_PROPERTIES)}"
            )
            raise ConfigError(f"the component's metadata has an unknown name {given!r:.80}{hint}")
        if name in USED_PROPERTIES:
            if len(text) > TEXT_CHARS_MAX:
                raise ConfigError(f"{name} must have at most {TEXT_CHARS_MAX} characters, not {len(text)}")
            used[name] = text
    return used


def make_store(instance: str, used: Mapping[str, str]) -> DaprStore:
    """Build the settings of the Dapr state store named `instance` from `used`, the properties in its component file.

    Unless `used` names a store of the cluster, `instance` also serves as that name. The settings have no key prefix,
    because the sidecar adds the prefix itself. Raises ConfigError if a value is invalid.
    """
    try:
        consistency = options.parse_consistency(used.get("consistency"))
        ttl = options.parse_ttl(used, Call.SAVE, instance, "")
    except StateError as error:
        raise ConfigError(error.detail) from error
    ttl_s = 0.0 if ttl == "never" else ttl
    store = used.get("store") or instance or DEFAULT_STORE
    return DaprStore(name=instance, store=store, ttl_s=ttl_s, consistency=consistency)


class Instances:
    """The properties of each state store (instance) that Dapr sidecars have configured on this component.

    They are held in memory, and saved in a directory that one process locks exclusively.
    """

    def __init__(self, directory: Path) -> None:
        """Load the saved state store settings from `directory`, after creating and locking that directory.

        Raises ConfigError if the directory cannot be used.
        """
        self._directory = directory
        try:
            files.make_private(directory)
            self._lock = os.open(directory / LOCK_NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise ConfigError(f"cannot use {directory} to save the component's instances: {error.strerror}") from error
        try:
            self._acquire_lock()
            self._properties = self._read()
        except BaseException:
            os.close(self._lock)
            raise

    def _acquire_lock(self) -> None:
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            raise ConfigError(
                f"{self._directory} is in use by another component: stop it, or choose another directory with --memory"
            ) from error

    def close(self) -> None:
        """Release the lock on the directory."""
        os.close(self._lock)

    def all(self) -> dict[str, DaprStore]:
        """Return the settings of every state store that a sidecar has configured, by its Dapr name."""
        return {name: make_store(name, used) for name, used in self._properties.items()}

    def save(self, instance: str, used: Mapping[str, str]) -> None:
        """Durably save `used` as the properties of the Dapr state store named `instance`.

        Raises ConfigError if the name is too long or there are too many stores, and OSError if the write fails.
        """
        if self._properties.get(instance) == used:
            return
        if len(instance) > TEXT_CHARS_MAX:
            raise ConfigError(f"an instance's name must have at most {TEXT_CHARS_MAX} characters, not {len(instance)}")
        if instance not in self._properties and len(self._properties) >= INSTANCES_MAX:
            raise ConfigError(
                f"the component has {INSTANCES_MAX} instances, which is the limit: stop it, remove"
                f" {self._directory / FILE_NAME}, and restart the sidecars that are still in use"
            )
        known = self._properties | {instance: dict(used)}
        self._write(known)
        self._properties = known

    def _read(self) -> dict[str, dict[str, str]]:
        path = self._directory / FILE_NAME
        try:
            saved = read_json(path)
            if saved["format"] != FORMAT:
                raise ConfigError(f"{path} has format {saved['format']}, but this version supports only {FORMAT}")
            used = {str(name): select_properties(properties) for name, properties in saved["instances"].items()}
            for name, properties in used.items():
                make_store(name, properties)
        except FileNotFoundError:
            return {}
        except ConfigError:
            raise
        except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
            raise ConfigError(f"cannot read {path} ({error}): remove it and restart the sidecars") from error
        return used

    def _write(self, known: Mapping[str, Mapping[str, str]]) -> None:
        """Replace the file atomically, so that a crash leaves either the old or the new content."""
        text = json.dumps({"format": FORMAT, "instances": known}, indent=1)
        files.replace(self._directory / FILE_NAME, text.encode())
