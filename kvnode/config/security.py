"""Parse and validate the [security] and [users.*] tables of a cluster file (S4-S7).

Combinations that would grant unintended access are rejected. `kvnode.server.security.authentication` enforces the
settings.
"""

from __future__ import annotations

import re
from collections.abc import Container, Mapping
from dataclasses import dataclass, replace
from hashlib import sha256
from pathlib import Path

from kvclient.errors import ConfigError
from kvclient.net.addressing.files import resolve_path
from kvclient.wire.values import KEY_BYTES_MAX, STORE_BYTES_MAX
from kvnode.config.schema import (
    NAME,
    check_keys,
    check_mapping,
    choice,
    first_duplicate,
    is_store,
    read_table,
    text,
    texts,
)

_DIGEST = re.compile(r"[0-9a-f]{64}")
_NAME_MAX = 64
"""Maximum length of a user name, which is the limit for an X.509 common name."""


@dataclass(frozen=True)
class SecurityConfig:
    """The [security] table: which clients may connect, where the certificates are, and what is audited."""

    clients: str = choice("local", "users", "open")
    """Who may connect: "local" (the node's own account and root), "users" ([users.*], over TLS) or "open" (any)."""
    certs: str = text(0, 4096, "")
    """Certificate directory, relative to the cluster file. If empty, it is `certs` in `data_dir`."""
    ca: str = text(1, 255, "ca.pem")
    """File of trusted CA certificates, in the certificate directory; it holds several during a CA rotation."""
    cert: str = text(1, 255, "{id}.pem")
    """Certificate file in the certificate directory; {id} is replaced by the node or user name."""
    key: str = text(1, 255, "{id}.key")
    """Private key file in the certificate directory; only its owner may be able to read it."""
    audit: str = choice("access", "writes", "off")
    """What the audit log records: "access" (user connections and denials), "writes" (also every write) or "off"."""


@dataclass(frozen=True)
class Rule:
    """An access rule that grants the permission `do` on the keys of `store` that start with `prefix`.

    An admin rule grants everything, and a backup rule only `kvnode backup`. Neither has a store or prefix.
    """

    do: str = choice("read", "write", "admin", "backup")
    store: str = text(0, STORE_BYTES_MAX, "")
    prefix: str = text(0, KEY_BYTES_MAX, "")


@dataclass(frozen=True)
class UserConfig:
    """A [users.NAME] table: the SHA-256 hashes of a user's tokens, and the user's access rules."""

    token_sha256: tuple[str, ...] = texts(2)
    may: tuple[Rule, ...] = ()


def read_security(raw: object, folder: Path) -> SecurityConfig:
    """Parse the [security] table, resolving `certs` against `folder`. Raises ConfigError."""
    security = SecurityConfig(**read_table(SecurityConfig, raw, "[security]"))
    return replace(security, certs=str(resolve_path(folder, security.certs).absolute())) if security.certs else security


def read_user(name: str, raw: object) -> UserConfig:
    """Parse the table [users.`name`]. Raises ConfigError."""
    where = f"[users.{name}]"
    table = dict(check_mapping(raw, where))
    check_keys(table, ("token_sha256", "may"), where)
    rules = table.pop("may", [])
    if not isinstance(rules, list):
        raise ConfigError(f"{where} may must be an array of rules; enclose them in [ ]")
    may = tuple(Rule(**read_table(Rule, rule, f"{where} may, rule {i},")) for i, rule in enumerate(rules, 1))
    return UserConfig(**read_table(UserConfig, table, where), may=may)


def users_digest(users: Mapping[str, UserConfig]) -> str:
    """Return a digest of the users that does not depend on the order of users, tokens or rules."""
    ordered = [
        (name, sorted(user.token_sha256), sorted((rule.do, rule.store, rule.prefix) for rule in user.may))
        for name, user in sorted(users.items())
    ]
    return sha256(repr(ordered).encode()).hexdigest()[:16]


def check_users(security: SecurityConfig, users: Mapping[str, UserConfig], stores: Container[str]) -> None:
    """Raise ConfigError if the users are invalid, or inconsistent with the [security] table or the `stores`."""
    if security.clients != "users":
        if users:
            raise ConfigError(
                f'[users.{next(iter(users))}] has no effect with [security] clients = "{security.clients}", which'
                ' does not authenticate clients; set clients = "users"'
            )
        return
    if not any(rule.do == "admin" for user in users.values() for rule in user.may):
        raise ConfigError(
            '[security] clients = "users" requires at least one admin user; add [users.admin] with may ='
            ' [{ do = "admin" }]'
        )
    for name, user in users.items():
        check_user_name(name)
        for digest in user.token_sha256:
            if not _DIGEST.fullmatch(digest):
                raise ConfigError(
                    f"[users.{name}] token_sha256 is not a SHA-256 hash in hex; `kvnode token {name}` prints one"
                )
        for rule in user.may:
            _check_rule(name, rule, stores)
    if (duplicate := first_duplicate(digest for user in users.values() for digest in user.token_sha256)) is not None:
        both = " and ".join(name for name, user in users.items() if duplicate in user.token_sha256)
        raise ConfigError(f"{both} have the same token; create one for each user with `kvnode token NAME`")


def check_user_name(name: str) -> None:
    """Raise ConfigError unless `name` is a valid user name. It must be usable in file names and in a certificate."""
    if not NAME.fullmatch(name) or len(name) > _NAME_MAX:
        raise ConfigError(
            f'[users."{name}"] is not a valid name; use up to {_NAME_MAX} letters, digits, ".", "_" and "-"'
        )


def _check_rule(user: str, rule: Rule, declared: Container[str]) -> None:
    if rule.do in ("admin", "backup"):
        if rule.store or rule.prefix:
            kind = "an admin" if rule.do == "admin" else "a backup"
            raise ConfigError(f"[users.{user}] may: {kind} rule applies to all stores; remove store and prefix")
    elif not is_store(rule.store):
        raise ConfigError(
            f'[users.{user}] may: "{rule.store}" is not a valid store name; expected 1 to {STORE_BYTES_MAX} bytes of'
            " UTF-8 without NUL"
        )
    elif "*" in rule.store and rule.store not in declared:
        raise ConfigError(
            f'[users.{user}] may: store = "{rule.store}" is not a pattern, and would allow only a store with exactly'
            ' that name; write one rule for each store, or allow everything in all stores with { do = "admin" }'
        )
    elif rule.prefix.endswith("*"):
        raise ConfigError(
            f'[users.{user}] may: prefix = "{rule.prefix}" is not a pattern, and would allow only keys that contain the'
            " star; remove the star, because a rule covers all keys that start with its prefix"
        )
