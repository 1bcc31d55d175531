"""Celery's result backend for `kvnode://` URLs, registered by an entry point; see docs/how-to/use-celery.md."""

from __future__ import annotations

import logging
import math
import re
import warnings
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing, contextmanager
from contextvars import ContextVar
from functools import cached_property
from typing import Any, Final, ParamSpec, TypeVar

from celery import maybe_signature, states
from celery.backends.base import KeyValueStoreBackend
from celery.exceptions import BackendStoreError, ChordError
from celery.exceptions import TimeoutError as ResultTimeout
from kombu.utils.encoding import bytes_to_str, ensure_bytes
from kombu.utils.functional import retry_over_time

from kvclient import runtime, sync
from kvclient.errors import InvalidRequest, KvError
from kvclient.integrations._chord import UNREADABLE, Chord, Outcome
from kvclient.integrations._common import TIMEOUT_S, connect, fit_key, is_outage, read_many, resolve, to_seconds, to_ttl
from kvclient.integrations._watches import Watches
from kvclient.net.addressing.url import is_url, parse_url

TRANSPORT_OPTIONS: Final = ("global_keyprefix", "result_chord_ordered", "retry_policy")
EXPIRY_SETTINGS: Final = ("result_expires", "result_failure_expires", "result_chord_expires")
RETRY_OPTIONS: Final = {"max_retries", "interval_start", "interval_step", "interval_max", "timeout", "callback"}
READ_S_MIN: Final = 1.0
"""The time that a read gets even if the caller's timeout is shorter, so that `get(timeout=0)` finds a stored result."""

P = ParamSpec("P")
T = TypeVar("T")
Meta = dict[str, Any]
"""A task's state as Celery stores it."""

_log = logging.getLogger(__name__)
_read_timeout_s: Final[ContextVar[float | None]] = ContextVar("the timeout of reads while waiting", default=None)


class KvnodeBackend(KeyValueStoreBackend):
    """Stores task results, groups and chords, which expire after `result_expires`.

    Writes are retried during an outage as the `retry_policy` says. A caller that waits for results watches their keys.
    """

    implements_incr = True
    supports_autoexpire = True
    supports_failure_expires = True
    supports_native_join = True
    supports_result_compression = True

    def __init__(self, app: Any, url: str | None = None, **options: Any) -> None:
        for name in EXPIRY_SETTINGS:
            to_seconds(app.conf.get(name), f"the setting {name}")
        # `celery report` prints the setting without creating a backend, and masks only what comes before the @.
        if re.search("[?&]token=", str(app.conf.result_backend)):
            raise InvalidRequest(
                "the setting result_backend has the option token=, which `celery report` would print: write the token"
                " before the @, as in kvnode://:TOKEN@HOST/STORE, or put it into KVNODE_TOKEN"
            )
        super().__init__(app, url=resolve(url), **options)
        self.__dict__.pop("apply_chord", None)  # the base class has replaced the method by that of its own protocol
        self._own_url = url
        self._kv = connect(url, fails_fast=False)
        transport = self.app.conf.get("result_backend_transport_options") or {}
        policy = transport.get("retry_policy") or {}
        unknown = [str(name) for name in transport if name not in TRANSPORT_OPTIONS]
        unknown += [f"retry_policy[{name!r}]" for name in policy if name not in RETRY_OPTIONS]
        if unknown:
            warnings.warn(
                f"kvnode ignores the result_backend_transport_options {', '.join(unknown)}: it has "
                f"{', '.join(TRANSPORT_OPTIONS)}, and takes the options of the connection from the URL",
                stacklevel=2,
            )
        self.retry_policy: dict[str, Any] = self.retry_policy | {
            name: policy[name] for name in RETRY_OPTIONS & policy.keys()
        }

    def prepare_expires(self, value: Any, type: Any = None) -> Any:  # noqa: A002
        """Convert an expiry to seconds. It may be text, as from an environment variable."""
        seconds = to_seconds(self.app.conf.result_expires if value is None else value, "expires")
        return super().prepare_expires(seconds, type) if seconds is not None else None

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> Any:
        return super().__reduce__(args, {**(kwargs or {}), "url": self._own_url, "expires": self.expires})

    def as_uri(self, include_password: bool = False) -> str:
        """Return the backend's URL for the worker's banner.

        Unless `include_password` is set, the token is left out. So are the URL's options, because they may contain a
        token.
        """
        if include_password or not is_url(self.url):
            return str(self.url)
        url = parse_url(self.url)
        return f"kvnode://{','.join(map(str, url.addresses))}/{url.store}"

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        """Return whether `exc` is temporary, so that Celery may retry under `result_backend_always_retry`.

        Such a retry is safe because Celery repeats only idempotent operations.
        """
        return isinstance(exc, KvError) and exc.retryable

    def ensure_call(self, call: Callable[P, T], /, *arguments: P.args, **options: P.kwargs) -> T:
        """Make a call that is safe to repeat, and retry it during an outage as the `retry_policy` says."""

        def pause_s(error: KvError, intervals: Iterator[float], retries: int) -> float:
            if not is_outage(error):
                raise error
            _log.warning("the result backend is unavailable, so retry %d follows: %s", retries + 1, error)
            return next(intervals)

        result: T = retry_over_time(call, KvError, arguments, options, pause_s, **self.retry_policy)
        return result

    def get(self, key: bytes | str) -> bytes | None:
        """Return the value of `key`, or None."""
        item = self._kv.get(_key(key), timeout=_read_timeout_s.get())
        return None if item is None else item.raw

    def mget(self, keys: Iterable[bytes | str]) -> list[bytes | None]:
        """Return a list of the values of `keys`, with None for each missing key."""
        names = [_key(key) for key in keys]
        items = read_many(self._kv, names, _read_timeout_s.get())
        return [None if item is None else item.raw for item in map(items.get, names)]

    def set(self, key: bytes | str, value: bytes | str) -> None:
        """Store a value, which expires as Celery's setting `result_expires` says."""
        self.ensure_call(self._put, key, value, self.expires)

    def _store_result(self, *arguments: Any, **options: Any) -> Any:
        return self.ensure_call(super()._store_result, *arguments, **options)  # it reads before it writes

    def _save_group(self, group_id: str, result: Any) -> Any:
        return self.ensure_call(super()._save_group, group_id, result)

    def _set_with_state(self, key: bytes | str, value: bytes | str, state: str) -> None:
        expires = self.app.conf.get("result_failure_expires") if state == states.FAILURE else None
        self._put(key, value, self.expires if expires is None else self.prepare_expires(expires))

    def _put(self, key: bytes | str, value: bytes | str, expires_s: float | None) -> None:
        with _storing():
            self._kv.put(_key(key), ensure_bytes(value), ttl=to_ttl(expires_s or None))

    def delete(self, key: bytes | str) -> None:
        """Delete `key`."""
        self._kv.delete(_key(key))

    def incr(self, key: bytes | str) -> int:
        """Add 1 to `key`, and return the sum."""
        return self._kv.incr(_key(key), ttl=to_ttl(self.expires or None)).value

    def expire(self, key: bytes | str, value: float | None) -> None:
        """Let `key` expire in `value` seconds, or never if that is 0 or None."""
        self._kv.touch(_key(key), to_ttl(value or None))

    def _chord(self, group_id: str) -> Chord:
        return Chord(self, self.ensure_call, self._strong, group_id, self._chord_expires_s)

    @property
    def _chord_expires_s(self) -> float:
        """The lifetime of a chord's keys in seconds, or 0 for no expiry.

        It is the setting `result_chord_expires`, or `result_expires` in older releases of Celery that lack that
        setting.
        """
        return getattr(self, "chord_expires", self.expires) or 0

    @cached_property
    def _strong(self) -> sync.Store:
        return self._kv.store(self._kv.name, consistency="strong", max_age=0)

    def apply_chord(self, header_result_args: tuple[Any, ...], body: Any, **options: Any) -> None:
        """Begin a chord, before any of its tasks is sent."""
        group_id, results = header_result_args
        with _storing():
            self._chord(group_id).begin(((group_id, None), [result.as_tuple() for result in results]))

    def add_to_chord(self, chord_id: str, result: Any) -> None:
        """Make a running chord also wait for `result`. Raises ChordError if the chord has ended or expired."""
        if not self._chord(chord_id).add(result.as_tuple()):
            raise ChordError(
                f"cannot add the task {result.id} to the chord {chord_id}, which has ended or expired: add it from a"
                " running task of the chord, within result_chord_expires"
            )

    def on_chord_part_return(self, request: Any, state: str, result: Any, **options: Any) -> None:
        """Record that a task of a chord has finished.

        After the last task, send the chord's callback, or mark the callback as failed if any task has failed.
        """
        if not request.group or not request.id:
            return
        chord = self._chord(request.group)
        with _storing():
            outcome = Outcome(str(request.id), state, self.encode_result(result, state))
            outcomes = chord.report(outcome, request.group_index)
        if outcomes is None:
            return
        body = maybe_signature(request.chord, app=self.app)
        try:
            self._send_body(body, self._values(outcomes))
        except ChordError as error:
            _log.exception("the chord %s has failed", request.group)
            self.chord_error_from_stack(body, error)
        chord.end()

    def _values(self, outcomes: Outcome | list[Any]) -> Any:
        """Return the tasks' results, nested like `outcomes`. Raises ChordError, as Celery does, if a task failed."""
        if not isinstance(outcomes, Outcome):
            return [self._values(each) for each in outcomes]
        task_id, state, result = outcomes
        if state in states.EXCEPTION_STATES:
            try:
                result = self.exception_to_python(result)
            except Exception as error:
                state, result = UNREADABLE, error
        if state == UNREADABLE:
            raise ChordError(f"Join error: {result!r}") from result
        if state in states.PROPAGATE_STATES:
            cause = result if isinstance(result, Exception) else None
            raise ChordError(f"Dependency {task_id} raised {result!r}") from cause
        return result

    def _send_body(self, body: Any, values: list[Any]) -> None:
        try:
            if hasattr(self.app.amqp, "_retry_publish"):
                self.app.amqp._retry_publish(body.delay, values)
            else:  # an older release of Celery
                body.delay(values)
        except Exception as error:
            raise ChordError(f"Callback error: {error!r}") from error

    def wait_for_pending(
        self,
        result: Any,
        timeout: float | None = None,
        interval: float = 0.5,
        no_ack: bool = True,
        on_message: Callable[[Meta], object] | None = None,
        on_interval: Callable[[], object] | None = None,
        callback: Callable[[str, Any], object] | None = None,
        propagate: bool = True,
    ) -> Any:
        """Wait for a task, and return its result or raise its exception. `on_message` gets each state that is seen."""
        self._ensure_not_eager()
        for _, meta in self.get_many([result.id], timeout, interval, no_ack, on_message, on_interval):
            result._maybe_set_cache(meta)
        return result.maybe_throw(propagate=propagate, callback=callback)

    def wait_for(
        self,
        task_id: str,
        timeout: float | None = None,
        interval: float = 0.5,
        no_ack: bool = True,
        on_interval: Callable[[], object] | None = None,
    ) -> Meta:
        """Wait for a task, and return its final state."""
        self._ensure_not_eager()
        ((_, meta),) = self.get_many([task_id], timeout, interval, no_ack, on_interval=on_interval)
        return meta

    def iter_native(self, result: Any, timeout: float | None = None, *arguments: Any, **options: Any) -> Iterator[Any]:
        """Yield (task id, final state) for each task in the result set `result`.

        This also runs the callbacks of each task's `AsyncResult`.
        """
        waiting: dict[str, list[Any]] = {}
        for each in result.results:
            waiting.setdefault(each.id, []).append(each)
        for task_id, meta in super().iter_native(result, timeout, *arguments, **options):
            if isinstance(meta, dict):
                for each in waiting.get(task_id, ()):
                    each._maybe_set_cache(dict(meta))
            yield task_id, meta

    def get_many(
        self,
        task_ids: Iterable[str],
        timeout: float | None = None,
        interval: float | None = 0.5,
        no_ack: bool = True,
        on_message: Callable[[Meta], object] | None = None,
        on_interval: Callable[[], object] | None = None,
        max_iterations: int | None = None,
        READY_STATES: frozenset[str] = states.READY_STATES,  # noqa: N803
    ) -> Iterator[tuple[str, Meta]]:
        """Yield (task id, task state) for each task as soon as it is ready.

        The results are watched instead of polled, so `interval` only sets how often `on_interval` is called. With
        `max_iterations`, Celery's own polling is used.
        """
        if max_iterations:  # the caller wants to poll
            arguments = timeout, interval, no_ack, on_message, on_interval, max_iterations, READY_STATES
            yield from super().get_many(task_ids, *arguments)
            return
        deadline_s = math.inf if timeout is None else runtime.monotonic_s() + timeout
        pending = {_key(self.get_key_for_task(task_id)): bytes_to_str(task_id) for task_id in task_ids}
        with closing(self._states(pending, deadline_s, interval or 0.5, on_interval)) as seen:
            for key, meta in seen:
                if on_message is not None:
                    on_message(meta)
                if meta["status"] in READY_STATES:
                    if meta["status"] == states.SUCCESS:
                        self._cache[pending[key]] = meta
                    yield pending.pop(key), meta

    def _states(
        self, pending: dict[str, str], deadline_s: float, interval_s: float, on_interval: Callable[[], object] | None
    ) -> Generator[tuple[str, Meta]]:
        """Yield (key, task state) whenever the state of a task in `pending` is first seen or changes.

        `pending` maps result keys to task ids. The caller removes the tasks that it no longer waits for, and the
        iteration ends when none is left.
        """
        for key, task_id in list(pending.items()):
            if self.is_cached(task_id):
                yield key, self._cache[task_id]
        stored: dict[str, bytes | None] = {}
        with _reading_until(deadline_s):
            values = self.mget(self.get_key_for_task(task_id) for task_id in pending.values())
            stored = dict(zip(pending, values, strict=True))
        yield from ((key, self.decode_result(value)) for key, value in stored.items() if value)
        if not pending:
            return
        next_interval_s = runtime.monotonic_s() + interval_s
        with closing(Watches(self.url, list(pending), self.retry_policy["max_retries"])) as watches:
            while pending:
                if (now_s := runtime.monotonic_s()) >= deadline_s:
                    raise ResultTimeout("The operation timed out.")
                changes = watches.changes(max(0, min(next_interval_s, deadline_s) - now_s))
                new = {
                    key: self.decode_result(item.raw) for key, item in changes.items() if item.raw != stored.get(key)
                }
                # `get` passes a function that raises the exception of a failed parent. As with Redis, that exception
                # takes precedence over the ChordError that it has caused.
                has_failed = any(meta["status"] in states.PROPAGATE_STATES for meta in new.values())
                if has_failed or runtime.monotonic_s() >= next_interval_s:
                    if on_interval:
                        with _reading_until(deadline_s):
                            on_interval()
                    next_interval_s = runtime.monotonic_s() + interval_s
                for key in [key for key in new if key in pending]:
                    yield key, new[key]
                    if key not in pending:
                        watches.stop(key)


@contextmanager
def _reading_until(deadline_s: float) -> Iterator[None]:
    """A context manager that makes the backend's reads time out at `deadline_s`, and suppresses errors of an outage."""
    left_s = deadline_s - runtime.monotonic_s()
    token = _read_timeout_s.set(max(left_s, READ_S_MIN) if left_s < TIMEOUT_S else None)
    try:
        yield
    except KvError as error:
        if not is_outage(error):
            raise
    finally:
        _read_timeout_s.reset(token)


@contextmanager
def _storing() -> Iterator[None]:
    """A context manager that converts InvalidRequest to Celery's BackendStoreError.

    InvalidRequest is raised for an oversized result, for example.
    """
    try:
        yield
    except InvalidRequest as error:
        raise BackendStoreError(f"kvnode cannot store the result: {error}") from error


def _key(key: bytes | str) -> str:
    return fit_key(bytes_to_str(key))
