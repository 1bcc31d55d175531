"""Sizes and durations with units, in the cluster file, in options, in URLs and in Python."""

from pathlib import Path

import click
import pytest

from kvclient.errors import ConfigError, InvalidRequest
from kvclient.net.addressing import url
from kvclient.options import parse_ttl_ms
from kvnode import config
from kvnode.tools.cli.options import Duration, WholeSeconds

HEAD = '[cluster]\nname = "c"\n[[nodes]]\nid = "n1"\nhost = "127.0.0.1"\nport = 1\n[stores.default]\nreplicas = 1\n'


def parse(text):
    return config.parse(HEAD + text, Path("/data"))


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ('"100MB"', 10**8),
        ('"512 MiB"', 512 << 20),
        ('"1.5 gib"', 3 << 29),
        ('" 2\u00a0Gi "', 2 << 30),
        ('"0.1 B"', 1),
        ('"0 B"', 0),
        ("1e9", 10**9),
        ("512", 512),
    ],
)
def test_a_size_is_read_in_bytes(text, size):
    read = parse(f"bytes_max = {text}").stores["default"].bytes_max
    assert (read, type(read)) == (size, int)


def test_a_duration_is_read_in_the_unit_of_its_key():
    parsed = parse('ttl = "1.1h"\ngc_grace = "1h 30m"\n[limits]\ntimeout_s = "250ms"\nmax_offset_ms = "1s"')
    store, limits = parsed.stores["default"], parsed.limits
    assert (store.ttl_s, store.gc_grace_s, limits.timeout_s, limits.max_offset_ms) == (3960, 5400, 0.25, 1000)
    assert "ttl = 3960\n" in parsed.to_toml()  # which release 0.4 can read


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        *[
            (f'bytes_max = "{size}"', "a size such as")
            for size in ("512", "5M", "1,5 GB", "-1 MB", "1 h", "1GB 1MB", "")
        ],
        *[(f"bytes_max = {number}", "expected an integer") for number in ("1.5", "inf", "nan", "true")],
        ('bytes_max = "2 PiB"', '"2 PiB" .* is out of bounds'),
        ('ttl = "1500ms"', "expected an integer .* seconds, or a duration"),
        ('ttl = "1 MB"', "a duration such as"),
        ('q1 = "1s"', "expected an integer from 1 to 7$"),
    ],
)
def test_a_wrong_quantity_is_rejected_with_the_accepted_forms(text, reason):
    with pytest.raises(ConfigError, match=reason):
        parse(text)


def test_options_take_durations():
    assert [Duration("never")(text) for text in ("1.5", "12h", "never")] == [1.5, 43_200, "never"]
    assert [WholeSeconds(1, 600)(text) for text in ("5", "2m")] == [5, 120]
    for kind, text in ((Duration(), "never"), (WholeSeconds(1, 600), "1h"), (WholeSeconds(1, 600), "1500ms")):
        with pytest.raises(click.BadParameter):
            kind(text)


def test_urls_take_sizes_and_durations():
    options = url.parse_url("kvnode://h?ttl=12h&timeout=2&cache_bytes_max=16MiB").options
    assert options == {"ttl": 43_200, "timeout": 2, "cache_bytes_max": 16 << 20}


@pytest.mark.parametrize(
    ("read", "text", "seconds"),
    [
        (lambda text: parse(f'ttl = "{text}"').stores["default"].ttl_s, "6M", 360),
        (lambda text: parse(f'[limits]\nmax_offset_ms = "{text}"').limits.max_offset_ms / 1000, "1 M", 60),
        (lambda text: url.parse_url(f"kvnode://h?ttl={text}").options["ttl"], "2M1s", 121),
        (Duration(), "1h3M", 3780),
    ],
)
def test_a_capital_m_is_refused(read, text, seconds):
    assert read(text.lower()) == read(text.replace("M", "Min")) == seconds
    with pytest.raises((ConfigError, InvalidRequest, click.BadParameter), match="minutes or months"):
        read(text)


def test_a_ttl_in_python_may_have_units():
    assert [parse_ttl_ms(text) for text in ("12h", "1H 30m", "5MS", "never")] == [43_200_000, 5_400_000, 5, 0]


@pytest.mark.parametrize(
    ("text", "reason"),
    [("9M", "minutes or months"), ("6mo", "with a unit"), ("60", "with a unit"), ("0s", "greater"), ("9999w", "most")],
)
def test_a_wrong_or_ambiguous_ttl_in_python_is_rejected(text, reason, caplog):
    with pytest.raises(InvalidRequest, match=reason):
        parse_ttl_ms(text)
    assert not caplog.messages
