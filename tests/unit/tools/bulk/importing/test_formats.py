"""Detection and reading of every import format, and the limits on its input."""

from __future__ import annotations

import bz2
import csv
import gzip
import io
import json
import tracemalloc
from base64 import b64encode
from typing import Any
from urllib.parse import unquote

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from kvclient.content import decode, encode
from kvclient.errors import InvalidRequest
from kvnode.tools.bulk import jsonl
from kvnode.tools.bulk.importing import formats, streams, table_header
from kvnode.tools.bulk.importing.columns import Columns
from kvnode.tools.bulk.importing.formats import ReadOptions
from kvnode.tools.bulk.importing.json_stream import JsonStream, check_line_size, check_size
from kvnode.tools.cli.transact import parse_operations

LIMIT = 1 << 16
ROWS = [{"key": "ada", "value": "é"}, {"key": "bob", "value": "007"}]
TEXTS = {"ada": "é", "bob": "007"}
LINES = "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in ROWS)
CONSUL = (
    '[\n\t{\n\t\t"key": "a/b",\n\t\t"flags": 7,\n\t\t"value": "MQ=="\n\t},\n\t{"key": "a/", "flags": 0, "value": ""}\n]'
)
ETCD = (
    '{"header":{"cluster_id":14841639068965178418,"member_id":10276657743932975437,"revision":3,"raft_term":2},"kvs":'
    '[{"key":"Zm9v","create_revision":2,"mod_revision":2,"version":1,"value":"YmFy","lease":7587},'
    '{"key":"ZW1wdHk=","create_revision":3,"mod_revision":3,"version":1}],"count":2}\n'
)


def read(data: str | bytes, name: str = "-", **options: Any) -> tuple[str, list[jsonl.Line], list[str]]:
    notes: list[str] = []
    file = io.BytesIO(data.encode() if isinstance(data, str) else data)
    found = formats.read(file, name, ReadOptions(**options), LIMIT, notes.append)
    lines = []
    for entry in found.entries:
        try:
            lines.append(entry.parse())
        except InvalidRequest as error:
            raise InvalidRequest(f"line {entry.line}: {error}") from error
    return found.format, [line for line in lines if line], notes


def values(data: str | bytes, name: str = "-", **options: Any) -> dict[str, Any]:
    return {line.key: decode(encode(line.value)) for line in read(data, name, **options)[1]}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
@pytest.mark.parametrize(
    ("expected", "text"),
    [
        ("jsonl", LINES),
        ("json-array", json.dumps(ROWS)),
        ("json-array", json.dumps(ROWS, indent=2, ensure_ascii=False)),
        ("json-array", "\n".join(json.dumps(row, indent=2) for row in ROWS)),
        ("json-object", json.dumps(TEXTS)),
        ("json-object", json.dumps(TEXTS, indent=2, ensure_ascii=False)),
        ("csv", "key,value\nada,é\nbob,007"),
        ("csv", 'sep=;\n"Value";" Key ";;\né;ada;;\n;;;\n007;bob;;\n'),
        ("csv", "Users, 2030\n\nkey, value\nada, é\nbob, 007\n"),
        ("tsv", "key\tvalue\nada\té\nbob\t007\n"),
    ],
)
def test_every_format_is_detected_from_its_content(expected: str, text: str, encoding: str) -> None:
    for data in (text.encode(encoding), gzip.compress(text.replace("\n", "\r\n").encode(encoding))):
        assert (read(data)[0], values(data)) == (expected, TEXTS)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_byte_order_mark_outranks_the_named_encoding(encoding: str) -> None:
    assert values("key\tvalue\r\nk\té\r\n".encode(encoding), encoding="cp1252") == {"k": "é"}


def test_json_values_keep_their_digits_and_lose_only_indentation() -> None:
    value = '{\n  "n": 0.10000000000000000555,\n  "s": "a  b"\n}'
    for text in (f'[{{"key": "k", "value": {value}}}]', f'{{"k": {value}}}'):
        assert read(text)[1] == [jsonl.Line("k", '{"n": 0.10000000000000000555,"s": "a  b"}')]


def test_consul_values_are_bytes_and_dropped_flags_are_reported() -> None:
    assert values(CONSUL) == {"a/b": b"1", "a/": b""}
    assert values(CONSUL, kind="text") == {"a/b": "1", "a/": ""}
    assert read(CONSUL)[::2] == ("consul", ["some keys have Consul flags, which are not imported"])


def test_etcd_keys_and_values_are_decoded_and_dropped_leases_are_reported() -> None:
    for text in (ETCD, json.dumps(json.loads(ETCD), indent=2, sort_keys=True)):
        assert values(text) == {"foo": b"bar", "empty": b""}
        assert ["etcd lease" in line.lost_expiry for line in read(text)[1]] == [True, False]
    assert read('{"header":{"cluster_id":1,"revision":1}}')[:2] == ("etcd", [])


def test_the_output_of_scan_is_imported_without_its_etags() -> None:
    line = '{"key":"k","base64":"AA==","etag":"e","created_at":null,"expires_at":"1970-01-01T00:00:05+00:00"}\n'
    _, lines, notes = read(line * 2)
    assert lines == [jsonl.Line("k", b"\0", "", 5000)] * 2
    assert len(notes) == 1


def test_columns_are_chosen_by_name_or_number() -> None:
    table = 'id,name,age\n1,"Ada,\n""L""",36\n'
    assert values(table, columns=Columns(("id",))) == {"1": {"name": 'Ada,\n"L"', "age": "36"}}
    assert values(table, columns=Columns(("id",), ("age",)), kind="json") == {"1": 36}
    assert values("a;1\nb;2\n", columns=Columns(has_header=False)) == {"a": "1", "b": "2"}
    assert values("key,value\nk,é\n".encode("cp1252"), encoding="cp1252") == {"k": "é"}
    assert read("store,key,base64,expires_at\ns,k,AA==,\n")[1] == [jsonl.Line("k", b"\0", "s")]


def test_the_output_of_consuls_http_api_is_imported() -> None:
    fields = {"LockIndex": 1, "Key": "a/b", "Flags": 0, "Value": "MQ==", "CreateIndex": 7, "ModifyIndex": 9}
    text = json.dumps([fields | {"Session": "adf4238a"}, fields | {"Key": "a/", "Value": None}])
    assert values(text) == {"a/b": b"1", "a/": b""}
    assert read(text)[::2] == ("consul", ["some keys are locked by a Consul session, which is not imported"])


def test_empty_values_are_null_as_json() -> None:
    assert values(CONSUL, kind="json") == {"a/b": 1, "a/": None}
    assert values(ETCD.replace("YmFy", "MQ=="), kind="json") == {"foo": 1, "empty": None}
    assert values("key,a,b\nk,,2\n", kind="json") == {"k": {"a": None, "b": 2}}
    assert "some values are empty, and are stored as null" in read(CONSUL, kind="json")[2]


def test_a_byte_order_mark_in_a_cell_is_not_removed_silently() -> None:
    assert "byte order mark" in read("key,value\nk,\ufeffv\n")[2][0]


@pytest.mark.parametrize("text", ['[{"id": 1}]', '{"key": "a", "host": 1}\n{"key": "b", "host": 2}\n'])
def test_the_format_json_object_is_recommended_only_for_a_single_object(text: str) -> None:
    with pytest.raises(InvalidRequest, match="a line must have") as refused:
        read(text)
    assert "json-object" not in str(refused.value)


def test_a_quote_that_would_join_the_rows_of_a_tsv_file_needs_an_option() -> None:
    table = 'key\tvalue\nopen\t"a\nclose\tb"\n'
    with pytest.raises(InvalidRequest, match=r"line 2: .* row in line 3; pass --quoting none .* --quoting csv"):
        read(table)
    assert values(table, columns=Columns(quoting="none")) == {"open": '"a', "close": 'b"'}
    assert values(table, columns=Columns(quoting="csv")) == {"open": "a\nclose\tb"}


@pytest.mark.parametrize(
    ("table", "value"),
    [
        ('key\tvalue\nk\t"a"\n', "a"),
        ('key\tx\ty\nk\t"a\nb"\tc\n', {"x": "a\nb", "y": "c"}),
        ('key|value\nk|"a"\n', "a"),
        ('key,value\nk,"a\nb,c"\n', "a\nb,c"),
    ],
)
def test_other_quotes_that_may_be_data_are_reported(table: str, value: Any) -> None:
    assert values(table) == {"k": value}
    assert "--quoting none" in read(table)[2][0]
    assert read(table, columns=Columns(quoting="csv"))[2] == []


@pytest.mark.parametrize(("cell", "rest"), [("a\nb", "\tc"), ("all:\n\tmake\n", "\t")])
def test_a_tsv_cell_of_several_lines_needs_no_option_if_they_cannot_be_rows(cell: str, rest: str) -> None:
    assert values(f'key\tvalue\tnote\nk\t"{cell}"{rest}\n', columns=Columns(values=("value",))) == {"k": cell}


@pytest.mark.parametrize("rows", ['a\t"1\nb\t2"\n', 'a\t"1\tx\nb\t2"\ty\n', '"a\t1\tx\nb"\t2\ty\n'])
def test_a_quote_joins_no_tsv_rows_whichever_columns_are_chosen(rows: str) -> None:
    with pytest.raises(InvalidRequest, match="is ambiguous"):
        read(f"key\tvalue\tnote\n{rows}", columns=Columns(values=("value",)))


@pytest.mark.parametrize("table", ["id,tags\n1,lock|key|door\n2,a|b|c\n", "id\ttags\n1\tlock,key,door\n2\ta,b,c\n"])
def test_a_list_in_a_cell_is_not_taken_for_the_header(table: str) -> None:
    with pytest.raises(InvalidRequest, match='line 1: the CSV header has no column "key", only "id"'):
        read(table)


def test_column_names_are_decoded_like_cells() -> None:
    table = "clé;année;prix\nk;1;2\n".encode("cp1252")
    assert values(table, encoding="cp1252", columns=Columns(("clé",))) == {"k": {"année": "1", "prix": "2"}}
    for key in (None, "clé", "prix"):
        with pytest.raises(InvalidRequest, match=r"line 1: not UTF-8.*--encoding"):
            read(table, columns=Columns((key,) if key else ()))


@pytest.mark.parametrize(
    "table", [",key,value\n0,ada,é\n1,bob,007\n", '"";"key";"value"\n"1";"ada";"é"\n"2";"bob";"007"\n']
)
def test_the_row_numbers_of_pandas_and_r_are_skipped(table: str) -> None:
    assert values(table) == TEXTS
    assert read(table)[2] == ["the first column has no name, and is not imported"]


def test_a_row_with_only_a_row_number_is_empty() -> None:
    assert values(",key,value\n0,ada,é\n1,,\n2,bob,007\n") == TEXTS


def test_the_error_for_the_short_header_of_r_names_a_remedy_that_keeps_the_columns_in_place() -> None:
    with pytest.raises(InvalidRequest, match=r"line 2: .*write\.table.*start the header with '\\t'"):
        read('"key"\t"value"\n"1"\t"ada"\t"é"\n')
    assert values('\t"key"\t"value"\n"1"\t"ada"\t"é"\n') == {"ada": "é"}


def test_row_names_are_skipped_or_used_only_on_request() -> None:
    table = ",key,value\nfirst,a,b\n"
    with pytest.raises(InvalidRequest, match=r"line 2: .* not a row number.*--value-column"):
        read(table)
    assert values(table, columns=Columns(values=("value",))) == {"a": "b"}
    with pytest.raises(InvalidRequest, match="1 is the first column"):
        read(",value\nada,é\n")
    assert values(",value\nada,é\n", columns=Columns(("1",))) == {"ada": "é"}


@pytest.mark.parametrize("above", ["Staff\n", "Staff,,\nExported,2030\n\n", " , \n"])
def test_titles_and_empty_rows_are_skipped_in_a_table_without_a_value_column(above: str) -> None:
    assert values(above + "key,name,age\n1,Ada,36\n") == {"1": {"name": "Ada", "age": "36"}}


def test_a_title_as_wide_as_the_header_needs_an_option() -> None:
    table = "Staff,2030\nkey,name\n1,Ada\n"
    with pytest.raises(InvalidRequest, match="if line 2 is the header, pass --key-column key"):
        read(table)
    assert values(table, columns=Columns(("key",))) == {"1": "Ada"}


def test_a_table_of_only_key_columns_needs_one_of_them_as_the_value() -> None:
    table, keys = "user,group\nada,staff\n", ("user", "group")
    with pytest.raises(InvalidRequest, match=r"every CSV column is part of the key; .* --value-column NAME"):
        read(table, columns=Columns(keys))
    assert values(table, columns=Columns(keys, ("group",))) == {"ada/staff": "staff"}


def test_empty_rows_are_skipped_in_a_table_without_a_header() -> None:
    assert values(" \n,\na,1\n", columns=Columns(has_header=False)) == {"a": "1"}


@pytest.mark.slow
def test_a_header_of_the_maximum_width_is_read_whole() -> None:
    names = [f"column{at}" for at in range(table_header.COLUMNS_MAX - 1)]
    assert values(f"key,{','.join(names)}\nk{',x' * len(names)}\n") == {"k": dict.fromkeys(names, "x")}


def test_format_settles_an_ambiguous_object() -> None:
    text = json.dumps({"key": "a", "value": 1}, indent=1)
    assert values(text, format="json-array") == {"a": 1}
    assert values(text, format="json-object") == {"key": "a", "value": 1}


REFUSED = {
    "ambiguous; pass --format": '{\n"key": "a",\n"value": 1\n}',
    'json-object if "backup" is a key': '{"backup": "daily"}',
    'it has "key", "host"; .* --format json-object': '{"key": "secret", "host": "db"}',
    "line 2: the key is too long: 2,000 bytes": "key,value\n" + "k" * 2000 + ",1\n",
    "holds an array of entries": json.dumps({"data": ROWS}),
    'line 1: .* it has "key", "vaule"': '{"key": "a", "vaule": 1}',
    'line 1: .* it has "id"': '{"id": 1}\n{"id": 2}\n',
    "must be a string, not a number": '{"key": 7, "value": 1}',
    "line 1: not a JSON object": "oops\n" + LINES,
    "line 3: not valid JSON: Expecting ','": '[\n{"key": "a",\n "value": 1 2}]',
    "line 2: .* truncated": '[{"key": "a", "value": 1}\n',
    "line 1: .* after the comma": '{"a": 1,}',
    "line 1: .* the end of the file, found": '{"a": 1} x',
    "--key-column NAME, or pass --no-header": "ada,1\nkey,5\nbob,2\n",
    "choose with --value-column": "key,value,comment\na,1,x\n",
    '2 columns named "a"': "key,a,a\nk,1,2\n",
    "line 2: .* column without a name": "key,value\na,1,5\n",
    "line 3: the row has only 1": "key,value\na,1\nb\n",
    "line 3: the row repeats the header": "key,value\na,1\nkey,value\n",
    "line 2: not valid CSV": 'key,value\na,"1\nb,2\n',
    "line 2: not UTF-8.*--encoding": b"key,value\na,\xe9\n",
    "neither JSON nor CSV": "hello\n",
    "without --count-only": '{"header":{"revision":1},"count":2}',
    "several Consul namespaces": CONSUL.replace('"flags": 0', '"flags": 0, "namespace": "n"'),
    "gzip data is truncated": gzip.compress(LINES.encode())[:-9],
    "bzip2": bz2.compress(LINES.encode()),
    "save the sheet as CSV": b"PK\x03\x04",
    "line 1: .* nested deeper": "[" * 100_000,
    "line 1: the value is nested": '{"a": ' + '{"a":' * 300 + "1" + "}" * 301,
    "line 1: the value is too large": '{"key": "k", "value": [' + "[]," * 1_430_000 + "1]}",
    "line 2: .* 16,384 columns": "key,value\n" + "a," * 20_000,
    "line 1: .* 16,384 columns": "key," + ",".join(map(str, range(16_384))) + "\n",
    "line 1: the header does not end": "key,value," + "x" * (1 << 20),
    "line 2: not valid CSV.*--quoting none": 'key\tvalue\nk\t"a" b\n',
    "RDB snapshot; .* --dbfilename": b"VALKEY080\xfa",
    "append-only file": b"#TS:1\r\n*2\r\n$6\r\nSELECT\r\n",
    "and 9,992 more": json.dumps(dict.fromkeys(map(str, range(10_000)), 1)).join(("[", "]")),
}


@pytest.mark.sampled(14)
@pytest.mark.parametrize("message", REFUSED)
def test_unusable_input_is_refused_with_its_cause(message: str) -> None:
    with pytest.raises(InvalidRequest, match=message) as refused:
        read(REFUSED[message])
    assert len(str(refused.value)) < 400


@pytest.mark.slow
def test_an_entry_may_exceed_the_value_limit_only_by_its_encoding() -> None:
    limit = 5 << 20
    check_size(json.dumps({"key": "k", "base64": "A" * (limit * 4 // 3)}), limit)
    check_size(json.dumps({"key": "k", "json": json.dumps(["a"] * (limit // 5))}), limit)
    with pytest.raises(InvalidRequest, match="too large"):
        check_size(json.dumps({"key": "k", "value": "a" * 2 * limit}), limit)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("start", "filler", "count", "end"),
    [
        ('{"key": "k", "value": "😀', r"\u0041", 2_000_000, '"}'),
        ('{"key": "k", "json": "😀', r"\u0041", 2_000_000, '"}'),
        ('{"key": "k", "json": "', r"\n", 7_000_000, r'\ud83d\ude00"}'),
        ('{"value": [', "[],", (4 << 20) // 3, '1], "key": "k"}'),
    ],
)
def test_an_oversized_value_is_refused_before_it_is_parsed(start: str, filler: str, count: int, end: str) -> None:
    raw = (start + filler * count + end).encode()
    tracemalloc.start()
    try:
        with pytest.raises(InvalidRequest, match="line 1: the value is too large"):
            parse_operations([(1, raw)], 4 << 20)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("field", "unit"), [("value", '"é",'), ("json", '"",'), ("json", '"é",\n'), ("json", r'"\\u00",'), ("base64", "é")]
)
def test_an_exported_value_of_exactly_the_limit_passes_the_size_check(field: str, unit: str) -> None:
    limit = 5 << 20
    body = "[" + unit * ((limit - 3) // len(unit.encode()))
    body += "1" * (limit - len(body.encode()) - 1) + "]"
    content = {
        "value": body,
        "json": json.dumps(body, ensure_ascii=False),
        "base64": f'"{b64encode(body.encode()).decode()}"',
    }
    key = json.dumps('","value":')
    check_line_size(f'{{"store":"s","key":{key},"{field}":{content[field]} ,"expires_at":null}}\n'.encode(), limit)


def test_the_description_of_a_table_names_the_column_that_selects_the_store() -> None:
    found = formats.read(io.BytesIO(b"key,value,Store\nk,1,Berlin\n"), "-", ReadOptions(), LIMIT, print)
    assert found.description.endswith('store from "Store"')


class Endless(io.BytesIO):
    """A file that repeats `filler` after `start`, and fails if it is read far beyond the limits."""

    def __init__(self, start: bytes, filler: bytes) -> None:
        super().__init__(start)
        self.filler, self.chunks = filler, 0

    def read(self, size: int | None = -1) -> bytes:
        self.chunks += 1
        assert self.chunks < 100
        return super().read(size) or self.filler * (streams.CHUNK_BYTES // len(self.filler))


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("start", "filler"),
    [
        (b'{"key": "a", "value": "', b"x"),
        (b'[{"key": "a", "value": [', b"[1],"),
        (b'{"a": 1, "b": ', b"1"),
        (b'{"a": 1, "', b'\\"'),
        (b"[", b" "),
        (b"", b"\n"),
        (b'key,value\na,"', b"x\n"),
        (b"key,value\n", b",\n"),
    ],
)
def test_endless_input_is_refused_at_a_limit(start: bytes, filler: bytes) -> None:
    with pytest.raises(InvalidRequest, match=r"line \d: .*(longer than the limit|more than)"):
        list(formats.read(Endless(start, filler), "-", ReadOptions(), LIMIT, print).entries)


class Dribble(io.StringIO):
    """Text that arrives a few characters at a time."""

    def __init__(self, text: str, step: int) -> None:
        super().__init__(text)
        self.step = step

    def read(self, size: int | None = -1) -> str:
        return super().read(self.step)


_strings = st.text('"\\[]{},a', max_size=6)
_json = st.recursive(
    st.none() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | _strings,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(_strings, inner, max_size=3),
    max_leaves=6,
)


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(st.lists(_json, max_size=4), st.integers(1, 9))
def test_elements_do_not_depend_on_chunk_boundaries(elements: list[Any], step: int) -> None:
    stream = JsonStream(Dribble(json.dumps(elements), step), LIMIT)
    assert [stream.value() for _ in stream.elements()] == [json.dumps(each) for each in elements]


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(st.dictionaries(_strings, _json, max_size=5), st.sampled_from([None, 1]), st.integers(1, 200))
def test_members_and_their_lines_do_not_depend_on_chunk_boundaries(
    members: dict[str, Any], indent: int | None, step: int
) -> None:
    def split(step: int) -> list[tuple[str, int, Any]]:
        stream = JsonStream(Dribble(json.dumps(members, indent=indent), step), LIMIT)
        return [(json.loads(name), stream.line, json.loads(stream.value())) for name in stream.members()]

    assert split(step) == split(1)
    assert {name: value for name, _, value in split(step)} == members


RECORDS = [{"ID": 7, "name": "é", "tags": [1]}, {"name": None, "ID": "b"}]


@pytest.mark.parametrize(
    "text",
    [json.dumps(RECORDS), json.dumps(RECORDS, indent=2, ensure_ascii=False), "\n".join(map(json.dumps, RECORDS))],
)
def test_json_records_are_read_like_a_table(text: str) -> None:
    assert values(text, columns=Columns(("id",))) == {"7": {"name": "é", "tags": [1]}, "b": {"name": None}}
    assert values(text, columns=Columns(("id",), ("name",))) == {"7": "é", "b": None}
    with pytest.raises(InvalidRequest, match="pass --key-column NAME"):
        read(text)


def test_the_numbers_of_a_record_keep_their_digits() -> None:
    (line,) = read('[{"id": 12345678901234567890123, "price": 1.10}]', columns=Columns(("id",)))[1]
    assert line[:2] == ("12345678901234567890123", '{"price":1.10}')


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('[{"id": null}]', "a string or a number"),
        ('{"users": [{"id": 1}]}', 'no fields named "id"; it has "users"'),
        ('[{"id": 1, "id": 2}]', "2 fields named"),
        ("[[1]]", "must be a JSON object"),
    ],
)
def test_a_record_without_one_key_is_invalid(text: str, message: str) -> None:
    with pytest.raises(InvalidRequest, match=message):
        read(text, columns=Columns(("id",)))


def test_indentation_does_not_count_towards_the_limit() -> None:
    assert values('{"a": [' + ",".join(["\n" + " " * 200 + "1"] * 21_500) + "]}") == {"a": [1] * 21_500}


@pytest.mark.parametrize("layout", ["{}\n{}\n{}\n", "[{}, {}, {}]"])
def test_unused_fields_do_not_count_towards_the_limit(layout: str, monkeypatch) -> None:
    monkeypatch.setattr("kvnode.tools.bulk.importing.json_stream.entry_bytes_max", lambda _: 8 << 20)
    large = '{"id": 2, "other": [' + "1234567890," * 500_000 + r'1], "v": "\"}"}'
    text = layout.format('{"id": 1, "v": 1}', large, '{"id": 3, "v": 3}')
    assert values(text, columns=Columns(("id",), ("v",))) == {"1": 1, "2": '"}', "3": 3}


def test_text_is_measured_in_the_encoding_that_is_stored() -> None:
    assert jsonl.parse_value_bytes("abcd".encode("utf-8-sig"), "text", 6) == "abcd"
    for value in ("语\0", jsonl.compact("语"), b"abc"):
        assert jsonl.Line("k", value).size == len(encode(value)) - 1


def test_a_row_with_several_value_columns_has_its_stored_size() -> None:
    (line,) = read("id;name;age\n1;Zoë;36\n", "people.csv", columns=Columns(("id",)))[1]
    assert line.size == len(encode({"name": "Zoë", "age": "36"})) - 1


@given(st.lists(st.tuples(*[st.text("a/%2F", min_size=1, max_size=4)] * 2), unique=True, min_size=1))
@example([("a/a", "a"), ("a", "a/a"), ("a%2Fa", "a")])
def test_rows_that_differ_in_any_key_column_get_different_keys(pairs):
    rows, columns = [{"p": p, "s": s, "v": "1"} for p, s in pairs], Columns(("p", "s"), ("v",))
    from_table = values("p,s,v\n" + "".join(f"{p},{s},1\n" for p, s in pairs), columns=columns)
    assert from_table == values(json.dumps(rows), columns=columns)
    assert [tuple(map(unquote, key.split("/"))) for key in from_table] == pairs


@pytest.mark.parametrize(
    ("cell", "value"),
    [(r'"a \"big\", red box"', 'a "big", red box'), (r"12\" pizza", '12" pizza'), (r'"a, 12\""', 'a, 12"')],
)
def test_quotes_after_a_backslash_are_read_with_the_option_that_the_default_advises(cell, value):
    table = f"value,key\n{cell},7\n"
    assert values(table, columns=Columns(quoting="backslash")) == {"7": value}
    try:
        messages = read(table)[2]
    except InvalidRequest as error:
        messages = [str(error)]
    assert "--quoting backslash" in messages[0]


def test_other_escapes_keep_their_backslash():
    assert values('key,value\nk,"a\\nb \\\\"\n', columns=Columns(quoting="backslash")) == {"k": "a\\nb \\"}


@given(st.text('\\"nx0,é\n\r\t\0\xa0', max_size=8))
@example("CORP\\ada\n")
def test_text_that_cqlsh_has_escaped_twice_is_restored_or_causes_a_notice(text):
    file, displayed = io.StringIO(), repr(text)[1:-1]
    csv.writer(file, escapechar="\\", doublequote=False).writerows([("key", "value"), (f"k{displayed}k", displayed)])
    assert values(file.getvalue(), columns=Columns(quoting="cqlsh")) == {f"k{text}k": text}
    notes = read(file.getvalue(), columns=Columns(quoting="backslash"))[2]
    assert ("--quoting cqlsh" in "".join(notes)) == (displayed != text)


def test_text_that_is_escaped_once_is_refused_as_that_of_cqlsh():
    with pytest.raises(InvalidRequest, match=r"line 2: .*--quoting backslash"):
        read("key,value\n" + r"CORP\\ada,1", columns=Columns(quoting="cqlsh"))


@pytest.mark.parametrize(("table", "advice"), [("key,value\nk,a\\\\nb", "cqlsh"), ("key\tvalue\nk\t\\N", "export CSV")])
def test_escapes_that_the_default_keeps_cause_a_notice(table, advice):
    assert advice in read(table)[2][0]


BY_ID = Columns(("id",))
ITEMS = [{"Item": {"S": "é"}, "id": {"N": str(number)}} for number in (1, 2)]
PUTS = [{"PutRequest": {"Item": item}} for item in ITEMS]


@pytest.mark.parametrize("indent", [None, 4])
@pytest.mark.parametrize(
    "documents",
    [
        [{"Items": ITEMS, "Count": 2, "ScannedCount": 2, "ConsumedCapacity": None}],
        [{"Count": 0, "Items": [], "NextToken": "a"}, {"Items": ITEMS}],
        [{"Item": item} for item in ITEMS],
        [{"UnprocessedKeys": {}, "Responses": {"shop": ITEMS}, "ConsumedCapacity": [{"CapacityUnits": 1}]}],
        [{"Responses": [{}, *({"Item": item} for item in ITEMS)]}],
        [{"shop": PUTS}],
        [{"RequestItems": {"shop": PUTS}}],
        [PUTS],
        [ITEMS],
        ITEMS,
    ],
)
def test_each_dynamodb_item_becomes_a_key_whatever_its_wrapper(documents, indent):
    text = "\n".join(json.dumps(each, indent=indent) for each in documents)
    assert values(text, columns=BY_ID) == {"1": {"Item": "é"}, "2": {"Item": "é"}}
    with pytest.raises(InvalidRequest, match="--key-column"):
        read(text)


def test_an_empty_dynamodb_table_has_no_keys():
    assert values('{"Items": [], "Count": 0, "ScannedCount": 0}', columns=BY_ID) == {}


def test_dynamodb_attributes_become_plain_json_with_all_their_digits():
    digits = "1234567890" * 3 + ".50"
    typed = [{"N": digits}, {"NS": ["+.5"]}, {"M": {"S": {"NULL": True}}}, {"BOOL": False}, {"BS": ["AA=="]}]
    _, (line,), notes = read(json.dumps({"Item": {"id": {"S": "k"}, "v": {"L": typed}}}), columns=BY_ID)
    assert line.value == '{"v":[' + digits + ',[0.5],{"S":null},false,["AA=="]]}'
    assert len(notes) == 2


@pytest.mark.parametrize(
    ("document", "message"),
    [
        ({"a": PUTS, "b": PUTS}, "could collide"),
        ({"a": [*PUTS, {"DeleteRequest": {}}]}, "DeleteRequest"),
        ({"a": [{"DeleteRequest": {"Key": ITEMS[0]}}, *PUTS]}, "DeleteRequest"),
        ({"Items": [*ITEMS, {"id": {"N": '1,"x":2'}}]}, "number must look like"),
        ({"Items": [*ITEMS, {"id": 3}]}, "attribute must look like"),
    ],
)
def test_a_dynamodb_file_that_cannot_be_copied_exactly_is_refused(document, message):
    with pytest.raises(InvalidRequest, match=message):
        read(json.dumps(document), columns=BY_ID)


@pytest.mark.parametrize(("last_page", "gaps"), [("", 1), ('{"Items": [], "NextToken": null}', 0)])
def test_a_dynamodb_scan_without_its_last_page_may_be_incomplete(last_page, gaps):
    text = json.dumps({"Items": ITEMS, "LastEvaluatedKey": ITEMS[1]}) + last_page
    found = formats.read(io.BytesIO(text.encode()), "-", ReadOptions(columns=BY_ID), LIMIT, print)
    assert len(list(found.entries)) == 2
    assert len(found.gaps()) == gaps


def test_json_that_only_resembles_dynamodbs_is_unchanged():
    assert values('{"shirt": {"S": "small"}}') == {"shirt": {"S": "small"}}
    assert values('[{"shirt": {"S": "small"}, "id": 1}]', columns=BY_ID) == {"1": {"shirt": {"S": "small"}}}


USERS = [{"id": number} for number in range(20)]


@pytest.mark.parametrize(
    ("document", "query"), [({"Items": USERS, "id": 1}, '."Items"'), ({"id": 1, "a": {"b c": USERS}}, '."a"."b c"')]
)
def test_a_file_that_is_nearly_one_array_keeps_its_keys_with_a_notice(document, query):
    text = json.dumps(document)
    assert values(text) == document
    assert f"jq '{query}' FILE" in read(text)[2][0]
    assert read(text, columns=BY_ID)[2] == read(text)[2]
    assert read(text, format="json-object")[2] == []


def test_an_object_of_several_arrays_causes_no_notice():
    assert read(json.dumps({"a": USERS, "b": USERS}))[2] == []


def test_a_skipped_value_may_span_chunks():
    stream = JsonStream(io.StringIO(json.dumps(['\\"]'] * 20_000, indent=0) + " 7"), LIMIT)
    stream.skip()
    assert (stream.value(), stream.line) == ("7", 20_002)


def test_an_empty_table_is_not_called_json():
    with pytest.raises(InvalidRequest, match="the file is empty"):
        read("", columns=Columns(quoting="cqlsh"))


@pytest.mark.parametrize("document", [{"Responses": {"empty": [], "shop": ITEMS}}, {"Items": PUTS * 300}])
def test_a_dynamodb_table_may_follow_an_empty_one_or_be_named_items(document):
    assert values(json.dumps(document, indent=4), columns=BY_ID).keys() == {"1", "2"}


def test_a_later_dynamodb_batch_does_not_hide_unprocessed_keys():
    replies = [{"Responses": {"shop": ITEMS}, "UnprocessedKeys": left} for left in ({"shop": {"Keys": ITEMS}}, {})]
    found = formats.read(io.BytesIO(json.dumps(replies).encode()), "-", ReadOptions(columns=BY_ID), LIMIT, print)
    assert len(list(found.entries)) == 4
    assert "UnprocessedKeys" in found.gaps()[0]


@pytest.mark.parametrize("columns", [Columns(), BY_ID])
def test_an_incremental_export_of_dynamodb_is_refused(columns):
    change = {"Metadata": {"WriteTimestampMicros": {"N": "1"}}, "Keys": ITEMS[0], "NewImage": ITEMS[0]}
    with pytest.raises(InvalidRequest, match="full export"):
        read(json.dumps(change), columns=columns)


def test_wrapped_rows_without_field_names_cause_a_notice():
    document = {"columns": ["id", "name"], "data": [[number, "ada"] for number in range(20)]}
    assert values(json.dumps(document)) == document
    assert """jq '."data" | map({key: """ in read(json.dumps(document))[2][0]


def test_an_empty_table_without_a_header_has_no_keys():
    assert values("", columns=Columns(has_header=False, quoting="cqlsh")) == {}


@pytest.mark.parametrize("wrap", [lambda responses: {"Responses": responses}, list])
def test_a_null_among_dynamodbs_responses_is_skipped_with_a_notice(wrap):
    _, lines, notes = read(json.dumps(wrap([None, {"Item": ITEMS[0]}, None, {"Item": ITEMS[1]}])), columns=BY_ID)
    assert [line.key for line in lines] == ["1", "2"]
    assert len(notes) == 1
    assert "null" in notes[0]


@pytest.mark.parametrize(
    ("table", "options", "first"),
    [
        ("a,x;y\nb,z\n", {}, "x;y"),
        ("a;1,5\nb;2\n", {}, "1,5"),
        ("a,x;y,1\n", {"values": ("3",)}, "1"),
        ("a,x;y\n", {"quoting": "cqlsh"}, "x;y"),
        ("a;1,5\n", {"delimiter": ";", "quoting": "cqlsh"}, "1,5"),
        ("a:x,y\n", {"delimiter": ":"}, "x,y"),
    ],
)
def test_the_rows_and_the_options_decide_the_delimiter_without_a_header(table, options, first):
    assert values(table, columns=Columns(has_header=False, **options))["a"] == first


@pytest.mark.parametrize(("table", "quoting"), [("a;1,5\nb;2,5\n", None), ("a|x,y\n", "cqlsh")])
def test_rows_that_fit_two_delimiters_need_the_option(table, quoting):
    with pytest.raises(InvalidRequest, match="ambiguous; name it with --delimiter"):
        read(table, columns=Columns(has_header=False, quoting=quoting))


def logins(form, name, cell):
    """Return a file with one row, whose column `name` holds the JSON value `cell`."""
    if form == "csv":
        return f"id,user,role,{name}\na,ada,admin,{'null' if cell is None else cell}\n"
    if form == "records":
        return json.dumps([{"id": "a", "user": "ada", "role": "admin", name: cell}])
    typed = {"NULL": True} if cell is None else {"S" if isinstance(cell, str) else "N": str(cell)}
    return json.dumps({"Item": {"id": {"S": "a"}, "user": {"S": "ada"}, "role": {"S": "admin"}, name: typed}})


FORMS = pytest.mark.parametrize("form", ["csv", "records", "dynamodb"])
EXPIRING = Columns(("id",), expiry="TTL")


@FORMS
@pytest.mark.parametrize(
    ("cell", "expires_ms"),
    [
        (1893456000, 1893456000_000),
        (1893456000.25, 1893456000_250),
        (1893456000_001, 1893456000_001),
        ("2030-01-01 01:00:00.000+0100", 1893456000_000),
        ("9999-12-31T23:59:59Z", jsonl.NEVER),
        *((cell, jsonl.NEVER) for cell in (253402300799, 253402300799_999, 253402329599, "9999-12-31 23:59:59")),
        *((cell, jsonl.NEVER) for cell in ("0001-01-01T00:00:00Z", "0001-01-01 00:00:00 +0000 UTC", -62135596800)),
        *((cell, jsonl.NEVER) for cell in (0, -1, 2**63 - 1, 9223372036854776000)),
        (None, jsonl.NEVER),
        ("", None),
    ],
)
def test_the_expiry_column_sets_the_expiry_and_is_not_stored(form, cell, expires_ms):
    _, lines, notes = read(logins(form, "ttl", cell), columns=EXPIRING)
    assert lines == [jsonl.Line("a", '{"user":"ada","role":"admin"}', "", expires_ms)]
    assert notes == []


@FORMS
@pytest.mark.parametrize(
    "cell", [3600, -2, "nan", 20301231, 203012312359, 20301231235959, "2030-01-01 00:00:00", "soon"]
)
def test_an_expiry_that_is_not_clearly_a_time_is_refused(form, cell):
    with pytest.raises(InvalidRequest, match=r'line .: "ttl" must be a Unix time'):
        read(logins(form, "ttl", cell), columns=EXPIRING)


@FORMS
@pytest.mark.parametrize("name", ["ttl", "sessionTTL", "ExpiresAt", "expires_at"])
def test_a_column_that_is_named_like_an_expiry_is_refused_until_an_option_explains_it(form, name):
    with pytest.raises(InvalidRequest, match=f"--expiry-column {name} .* or --data-column {name} "):
        read(logins(form, name, 1893456000), columns=BY_ID._replace(data=("user",)))
    _, (line,), _ = read(logins(form, name, 1893456000), columns=BY_ID._replace(data=(name.upper(),)))
    assert line.expires_ms is None
    assert name in json.loads(line.value)


@FORMS
def test_a_name_that_only_contains_the_letters_of_ttl_is_ordinary_data(form):
    assert "bottle" in values(logins(form, "bottle", 1), columns=BY_ID)["a"]


def test_an_expiry_field_is_refused_in_a_record_that_is_too_large_with_its_unused_fields():
    record = json.dumps([{"id": "a", "user": "ada", "photo": "x" * LIMIT, "ttl": 1}])
    with pytest.raises(InvalidRequest, match="--data-column ttl"):
        read(record, columns=BY_ID._replace(values=("user",)))


def test_a_mistyped_expiry_column_does_not_go_unnoticed():
    with pytest.raises(InvalidRequest, match='no columns named "TTL"'):
        read(logins("csv", "until", 0), columns=EXPIRING)
    assert 'no field "TTL"' in read(logins("records", "until", 0), columns=EXPIRING)[2][0]


def test_the_expiry_column_does_not_turn_the_lines_of_an_export_into_records():
    with pytest.raises(InvalidRequest, match="also pass --key-column"):
        read(LINES, columns=Columns(expiry="expires_at"))


@pytest.mark.parametrize(
    ("table", "quoting", "notice"),
    [
        ("a;1,5\nb;2,5;x\n", None, "pass --delimiter ';'"),
        ("a,x;y\nb,x;y\n", "cqlsh", "pass --delimiter ';'"),
        ("a, 1, 2\nb, 3, 4\n", None, "a space follows each delimiter"),
        ("Report,,\na,1,2\n", None, "line 1 looks like a title"),
        ("a,1,\nb,2,\n", None, "column 3 is empty"),
    ],
)
def test_a_doubtful_reading_of_a_table_without_a_header_causes_a_notice(table, quoting, notice):
    (note,) = read(table, columns=Columns(has_header=False, quoting=quoting))[2]
    assert notice in note


@pytest.mark.parametrize("table", ["a,x;y\nb,z\n", "a,\nb,1\nc,\n", "a, 1\nb,2\n"])
def test_a_clear_table_without_a_header_causes_no_notice(table):
    assert read(table, columns=Columns(has_header=False))[2] == []


def test_a_row_of_totals_is_imported_with_a_notice():
    _, lines, notes = read("key,n\na,1\nb,2\nTotal,3\n")
    assert len(lines) == 3
    assert notes == ['the row "Total" is imported too; remove it if it holds totals']


@pytest.mark.parametrize("time", ['"0001-01-01T00:00:00Z"', '"9999-12-31T23:59:59Z"', 253402300799, -1, 2**63 - 1])
@pytest.mark.parametrize("form", ["key,value,expires_at\na,1,%s", '{"key": "a", "value": 1, "expires_at": %s}'])
def test_expires_at_can_mean_never_without_the_option(form, time):
    assert [line.expires_ms for line in read(form % time)[1]] == [jsonl.NEVER]


@pytest.mark.parametrize("delimiter", table_header.DELIMITERS)
@pytest.mark.parametrize("other", table_header.DELIMITERS)
@pytest.mark.parametrize("text", ["tea_4.50", 'a "b"_c_d_e', "tea\nkey_value\n"])
def test_quoted_text_never_decides_the_delimiter(delimiter, other, text):
    text, file = text.replace("_", other), io.StringIO()
    csv.writer(file, delimiter=delimiter, quoting=csv.QUOTE_NONNUMERIC).writerows([[1, text], [2, text]])
    columns = Columns(has_header=False, quoting="csv")
    assert values(file.getvalue(), format="csv", columns=columns) == {"1": text, "2": text}
    with pytest.raises(InvalidRequest, match='no column "key"'):
        read(file.getvalue(), format="csv")


def test_a_tab_without_quotes_is_data_if_other_rows_lack_it():
    assert values("1,tea\t4.50\n2,milk\n", columns=Columns(has_header=False)) == {"1": "tea\t4.50", "2": "milk"}
