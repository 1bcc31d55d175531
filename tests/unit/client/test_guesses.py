"""A user's first guess at the client either works, or names what to write."""

from __future__ import annotations

import inspect
import subprocess
import sys
from abc import ABC
from typing import Any, Protocol, runtime_checkable
from unittest.mock import Mock

import pytest

import kvclient.sync
from kvclient.lazy import LazyKv

CLIENTS = [kvclient.Kv, kvclient.sync.Kv]


@pytest.mark.parametrize("cls", [*CLIENTS, LazyKv, kvclient.Store, kvclient.sync.Store])
def test_set_points_to_put_and_does_not_exist(cls: type) -> None:
    kv: Any = object.__new__(cls)
    with pytest.raises(AttributeError, match=r"no attribute 'set': use `put\(key, value\)`"):
        kv.set("tea", 1)
    assert "set" not in {*dir(kv), *dir(cls)}
    assert not hasattr(Mock(spec=cls), "set")
    assert inspect.getattr_static(kv, "set", None) is None


@pytest.mark.parametrize("cls", [*CLIENTS, LazyKv])
@pytest.mark.parametrize(("guess", "call"), [("keys", "scan"), ("ttl", "get"), ("expire", "touch"), ("decr", "incr")])
def test_a_call_of_redis_points_to_its_equivalent(cls: type, guess: str, call: str) -> None:
    with pytest.raises(AttributeError, match=rf"no attribute '{guess}': use `{call}\("):
        getattr(object.__new__(cls), guess)
    assert guess not in dir(cls)


@pytest.mark.parametrize("cls", CLIENTS)
def test_a_client_has_no_hook_that_slows_attribute_access(cls: type) -> None:
    assert not hasattr(cls, "__getattr__")
    assert cls.__getattribute__ is object.__getattribute__


@pytest.mark.parametrize("cls", CLIENTS)
def test_a_program_can_add_its_own_set(cls: Any) -> None:
    class Cache(Protocol):
        pass

    class Own(cls, Cache, ABC):
        def __init__(self, address: str) -> None:
            self.set = address

    assert Own("a").set == "a"
    assert "set" in dir(Own("a"))


@pytest.mark.parametrize("cls", CLIENTS)
def test_a_later_base_class_keeps_its_metaclass_and_its_attributes(cls: Any) -> None:
    class Meta(type):
        pass

    class Mixin(metaclass=Meta):
        set = "own"

        def __getattr__(self, name: str) -> str:
            return name

    class Own(cls, Mixin):
        pass

    kv = object.__new__(Own)
    assert (kv.set, kv.mget, kv.other) == ("own", "mget", "other")
    assert Own.set == "own"


@pytest.mark.parametrize("cls", CLIENTS)
def test_a_client_does_not_pass_for_one_of_redis(cls: type) -> None:
    @runtime_checkable
    class Redis(Protocol):
        def set(self) -> None: ...

    assert not isinstance(object.__new__(cls), Redis)


@pytest.mark.parametrize("cls", CLIENTS)
@pytest.mark.parametrize(
    ("arguments", "options"), [(["a:1"], {}), (["a", 1], {}), ([["a:1"]], {}), ([], {"host": "a"})]
)
def test_the_constructor_points_to_connect(cls: type, arguments: list[object], options: dict[str, str]) -> None:
    with pytest.raises(TypeError, match=r'connect\("host:port"\)'):
        cls(*arguments, **options)


@pytest.mark.slow
@pytest.mark.starts_process
def test_sync_is_loaded_on_first_use_and_python_adds_no_wrong_suggestion() -> None:
    program = "import sys, kvclient; assert 'kvclient.sync' not in sys.modules; object.__new__(kvclient.sync.Kv).set"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.stderr.endswith("use `put(key, value)`\n")
