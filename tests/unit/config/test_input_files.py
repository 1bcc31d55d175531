"""Configuration, token and component files as editors save them, and the limits on their size and nesting."""

from __future__ import annotations

import io
from pathlib import Path

import pytest

from kvclient.content import encode
from kvclient.errors import ConfigError, InvalidRequest
from kvclient.net.addressing import credentials, files
from kvclient.net.addressing.addresses import parse_seeds
from kvclient.net.addressing.token_file import token_in_file
from kvnode import config
from kvnode.dapr import component_files
from kvnode.tools.bulk import jsonl
from kvnode.tools.cli import app, transact

COMPONENT = "kind: Component\nmetadata: {name: orders}\nspec: {type: state.kvnode}\n"
HOSTILE_TOML = {
    "brackets": "a = " + "[" * 100_000 + "]" * 100_000,
    "inline tables": "a = " + "{a = " * 1000,
    "dotted key": "a." * 100_000 + "a = 1",
    "quoted dotted key": "[" + '"a" . ' * 10_000 + "a]",
    "integer": "[cluster]\npartitions = 0x" + "f" * 10_000,
    "size": "#" * (files.FILE_BYTES_MAX + 1),
}
HOSTILE_YAML = {
    "brackets": "[" * 100,
    "cycle": "&a [*a]",
    "aliases": "a0: &a0 [x]\n" + "".join(f"a{n + 1}: &a{n + 1} [*a{n}, *a{n}]\n" for n in range(60)),
    "merges": "a0: &a0 {x: 1}\n" + "".join(f"a{n + 1}: &a{n + 1} {{<<: [*a{n}, *a{n}]}}\n" for n in range(60)),
}


def test_utf8_files_from_windows_are_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    expected, file = config.local(3, tmp_path), tmp_path / "cluster.toml"
    file.write_text(expected.to_toml(), "utf-8-sig", newline="\r\n")
    assert config.load(file) == expected
    assert len(parse_seeds(file).addresses) == 3
    file.write_text("secret\r\n", "utf-8-sig")
    monkeypatch.setenv("KVNODE_TOKEN_FILE", str(file))
    assert token_in_file("KVNODE_TOKEN_FILE") == "secret"
    assert jsonl.parse_value_bytes("[1]".encode("utf-8-sig"), "json") == "[1]"


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-32", "cp1252"])
def test_a_file_in_another_encoding_is_refused_with_the_remedy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, encoding: str
) -> None:
    file = tmp_path / "saved"
    file.write_text("# Zoë\n", encoding)
    monkeypatch.setenv("KVNODE_TOKEN_FILE", str(file))
    for read in (config.load, parse_seeds, lambda _: token_in_file("KVNODE_TOKEN_FILE")):
        with pytest.raises(ConfigError, match="save it as UTF-8"):
            read(file)
    with pytest.raises(InvalidRequest, match="save it as UTF-8"):
        jsonl.parse_value_bytes(file.read_bytes(), "text")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-32"])
def test_a_transaction_is_decoded_like_an_import(encoding: str) -> None:
    assert transact.read_lines(io.BytesIO("\n{}".encode(encoding))) == [(2, b"{}")]


def test_a_component_file_may_have_an_uppercase_extension(tmp_path: Path) -> None:
    (tmp_path / "ORDERS.YAML").write_text(COMPONENT, "utf-8-sig")
    assert list(component_files.load(tmp_path, "shop")) == ["orders"]


@pytest.mark.parametrize("name", HOSTILE_TOML)
def test_toml_beyond_a_limit_is_refused_by_node_and_client(tmp_path: Path, name: str) -> None:
    file = tmp_path / "cluster.toml"
    file.write_text(HOSTILE_TOML[name])
    for read in (config.load, parse_seeds):
        with pytest.raises(ConfigError, match=r"the limit of|nested too deeply"):
            read(file)


def test_a_value_that_is_too_deep_to_quote_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError):  # the message depends on how deep this version of Python can print
        config.parse("[cluster]\nname = " + ("{" + "a." * 20 + "a = ") * 100 + "1" + "}" * 100, tmp_path)


def test_long_lines_and_rows_of_dots_are_within_the_limits() -> None:
    hosts = [f"10.0.0.{number}" for number in range(256)]
    assert files.parse_toml(f"# {'.' * 100}\n# {'. ' * 100}\nhosts = {hosts}") == {"hosts": hosts}


@pytest.mark.parametrize("name", HOSTILE_YAML)
def test_yaml_beyond_a_limit_is_refused(tmp_path: Path, name: str) -> None:
    (tmp_path / "a.yaml").write_text(HOSTILE_YAML[name])
    with pytest.raises(ConfigError, match="the limit of"):
        component_files.load(tmp_path, "shop")


def test_yaml_that_libyaml_may_refuse_first_is_refused_for_its_nesting(tmp_path: Path) -> None:
    (tmp_path / "a.yaml").write_text("[" * 100_000)
    with pytest.raises(ConfigError, match=r"nested deeper|nesting depth"):
        component_files.load(tmp_path, "shop")


def test_oversized_token_and_certificate_files_are_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "large"
    file.write_bytes(b"a" * (files.FILE_BYTES_MAX + 1))
    with pytest.raises(ConfigError, match="larger than the limit"):
        credentials.Credentials(ca=str(file)).context()
    monkeypatch.setenv("KVNODE_TOKEN_FILE", str(file))
    with pytest.raises(ConfigError, match="larger than the limit"):
        token_in_file("KVNODE_TOKEN_FILE")


def test_a_transaction_stops_reading_at_its_limit() -> None:
    with pytest.raises(InvalidRequest, match="line 4097: a transaction has at most 4,096 operations"):
        transact.read_lines(io.BytesIO(b"{}\n" * 5000))


def test_an_error_that_quotes_a_huge_argument_stays_short(capsys: pytest.CaptureFixture[str]) -> None:
    for argument in ("x" * 100_000, "x " * 50_000):
        assert app._exit_code(InvalidRequest(f"cannot use {argument}; try another")) == app.USAGE
        message = capsys.readouterr().err
        assert len(message) < 2000
        assert message.endswith("; try another\n")


@pytest.mark.parametrize("depth", [500, 50_000, 1_000_000])
def test_a_deeply_nested_argument_is_refused_instead_of_stored_as_text(depth: int) -> None:
    """The depth at which `json` gives up depends on the version of Python. Below it, the client refuses the value."""
    with pytest.raises(InvalidRequest, match="nested deeper"):
        encode(jsonl.parse_value("[" * depth + "]" * depth))


@pytest.mark.parametrize("repeated", ["w = 3", "[stores.sets]"])
def test_a_repeated_key_is_refused_with_its_line(repeated: str) -> None:
    """The comments are those that `kvnode init` of release 0.12 wrote. The last line has no line break."""
    text = f"[stores.sets]  # (unless set again)\n[stores.default]\nw = 1  # (unless set again)\n{repeated}"
    with pytest.raises(ConfigError, match=r"line 4\b.*stated twice"):
        files.parse_toml(text)
