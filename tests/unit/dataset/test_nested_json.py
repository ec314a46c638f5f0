"""JSON without a schema is decoded only along the paths that a dataset uses, which changes no result."""

import json
import re
from functools import reduce
from itertools import accumulate

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import jobrunner as jr
from jobrunner.data.formats.textual import jsonl
from jobrunner.data.formats.textual.blocks import TextRange
from jobrunner.dataset.rules import optimizer
from jobrunner.dataset.rules.struct_fields import prune_struct_fields


@pytest.fixture(autouse=True, scope="module")
def small_blocks():
    """Make the reader prune small files, and learn the names from their first lines."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(jsonl, "_SAMPLE_BYTES", 1)
        patch.setattr(TextRange, "_cuts", in_pairs_of_lines)
        yield


def in_pairs_of_lines(source, data, offset, part_bytes):
    ends = list(accumulate(map(len, data.splitlines(keepends=True)), initial=0))
    return sorted({*ends[::2], len(data)})


def at(path):
    column, *names = path.split(".")
    return reduce(lambda parent, name: parent.struct.field(name), names, jr.col(column))


def write_events(path, events, *, separator="\n"):
    path.parent.mkdir(exist_ok=True)
    path.write_text(separator.join(map(json.dumps, events)))
    return path


def outcome(dataset):
    """Return the text of the rows, or the first line of the error without the order in which it lists names."""
    try:
        return repr(dataset.collect(inline=True))
    except jr.JobrunnerError as error:
        message = re.sub(r"\w{26}", "JOB", str(error).splitlines()[0])
        problem, _, names = message.partition("one record has the fields ")
        return problem, sorted(names.split(", "))


def assert_same_without_pruning(dataset):
    pruned = outcome(dataset)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(optimizer, "REWRITES", [rule for rule in optimizer.REWRITES if rule is not prune_struct_fields])
        assert pruned == outcome(dataset)


# --- random plans ----------------------------------------------------------------------------------------------------

EVENT = {
    "k": 1,
    "s": {"a": 1, "é": "u", "in": {"c": 2, "d": [3]}},
    "items": [{"x": 1, "y": {"z": 2, "w": 3}}, {"x": 2, "y": {"z": 4, "w": 5}}],
}
OTHER_KINDS = ["text", 1.5, True, 1 << 70, [], {}, [{"a": 1, "q": 2}], {"x": 1, "q": [2]}]


def irregular(value, random, rate):
    """Return a copy in which each part may be missing, null, of another kind, reordered or extended."""
    if type(value) is int:
        return random.randrange(3)
    if type(value) is list:
        return [irregular_part(item, random, rate) for item in value[: random.randrange(4)]]
    if type(value) is not dict:
        return value

    fields = [(name, irregular_part(item, random, rate)) for name, item in value.items() if random.random() > rate]
    if random.random() < rate / 2:
        fields = [(random.choice(["k", "rare", 'quo"ted']), 1), *reversed(fields)]
    return dict(fields)


def irregular_part(value, random, rate):
    if random.random() < rate:
        return random.choice(OTHER_KINDS) if random.random() < 0.3 else None
    return irregular(value, random, rate)


def paths_of(example, prefix=""):
    for name, value in example.items():
        yield prefix + name, value
        if type(value) is dict:
            yield from paths_of(value, f"{prefix}{name}.")


def random_step(rows, example, random, *, new):
    """Return a dataset after one more operation, and an example of its rows. `new` is an unused name."""
    paths = dict(paths_of(example))
    path = random.choice(list(paths))
    number = at(random.choice([path for path in paths if type(paths[path]) is int] or [path]))
    name = random.choice(list(example))
    others = {other: example[other] for other in example if other != name}
    suffixed = {other + new: example[other] for other in example}

    steps = [
        (rows.filter(number > 0), example),
        (rows.sort(number), example),
        (rows.distinct(number), example),
        (rows.union(rows.limit(2)), example),
        (rows.with_columns(**{new: at(path)}), example | {new: paths[path]}),
        (rows.with_columns(**{name: at(path)}), example | {name: paths[path]}),
        (rows.select(name, **{new: at(path)}), {name: example[name], new: paths[path]}),
        (rows.rename({name: new}), others | {new: example[name]}),
        (rows.with_columns(**{new: number}).drop(name), others | {new: 1}),
        (rows.join(rows.limit(3), on=number, how=random.choice(["inner", "outer"]), suffix=new), example | suffixed),
        (rows.groupby(number + 0).aggregate(n=jr.Count(at(path))), {"key": 1, "n": 1}),
    ]
    if type(example[name]) is list:
        steps += 8 * [(rows.explode(name), example | {name: example[name][0]})]
    if type(example[name]) is dict:
        steps += 5 * [(rows.unnest(name), others | example[name])]
        steps.append((rows.with_columns(**{new: at(f"{name}.rare")}), example | {new: 1}))
    return random.choice(steps)


@pytest.mark.parametrize("examples", [25, pytest.param(600, marks=pytest.mark.extended)])
@pytest.mark.long
def test_pruning_changes_no_outcome(examples, tmp_path):
    @settings(max_examples=examples, deadline=None)
    @given(st.randoms(use_true_random=True))
    def check(random):
        rate = random.choice([0.02, 0.15])
        events = [irregular(EVENT, random, rate) for _ in range(8)]
        rows, example = jr.read_json(write_events(tmp_path / "a.json", events)), EVENT
        for number in range(random.randrange(5)):
            rows, example = random_step(rows, example, random, new=f"new{number}")

        first, second = random.choices(list(dict(paths_of(example))), k=2)
        assert_same_without_pruning(rows.select(first=at(first), second=at(second)))

    check()


# --- single cases ----------------------------------------------------------------------------------------------------

QUERIES = {
    "select": lambda rows: rows.filter(at("s.a") > 0).select(v=at("s.in.c")),
    "items": lambda rows: rows.explode("items").unnest("items").select(v=at("y.z")),
    "presence": lambda rows: rows.filter(at("s.in").is_not_null()).select(v=at("items").list.len()),
    "sort": lambda rows: rows.with_columns(t=at("s.in")).sort("k").select(v=at("t.c")),
    "join": lambda rows: rows.join(rows, on="k", suffix="2").select(v=at("s2.in.c")),
    "table": lambda rows: rows.join(jr.from_arrow(pa.table({"k": [1], "n": [5]})), on="k").select(v=at("s.in.c")),
}


@pytest.mark.parametrize("separator", ["\n", ""], ids=["lines", "concatenated"])
@pytest.mark.parametrize("query", QUERIES.values(), ids=QUERIES)
def test_unused_paths_are_not_decoded(query, separator, tmp_path, monkeypatch):
    decode = jsonl.JsonReader._decode
    blocks = []

    def recording(reader, data):
        blocks.append(decode(reader, data))
        return blocks[-1]

    monkeypatch.setattr(jsonl.JsonReader, "_decode", recording)
    rows = jr.read_json(write_events(tmp_path / "a.json", [EVENT] * 4, separator=separator))

    assert query(rows).collect(inline=True)[0] == {"v": 2}
    assert blocks
    assert not re.search("'[dw]'", repr(blocks))


@pytest.mark.parametrize(
    "options", [{}, {"columns": ["s", "day"]}, {"types": {"k": "float64"}}, {"include_file_paths": "path"}]
)
def test_pruning_respects_options_and_partitions(options, tmp_path):
    write_events(tmp_path / "day=1" / "a.json", [EVENT, {}, {"s": None}, EVENT | {"day": 7}])
    rows = jr.read_json(tmp_path, **options).select("day", c=at("s.in.c")).collect(inline=True)
    assert [tuple(row.values()) for row in rows] == [("1", 2), ("1", None), ("1", None), (7, 2)]


@pytest.mark.parametrize("is_nullable", [True, False])
def test_bad_value_in_unused_field_of_schema_goes_unnoticed(is_nullable, tmp_path):
    other = pa.struct([("c", pa.int64()), pa.field("d", pa.int64(), is_nullable)])
    schema = pa.schema({"s": pa.struct({"a": pa.int64(), "b": pa.int64()}), "t": other})
    events = [{"s": {"a": 1, "b": "bad"}, "t": {"c": 2, "d": 3}}] * 3
    rows = jr.read_json(write_events(tmp_path / "a.json", events), schema=schema)

    assert rows.select(v=at("s.a") + at("t.c")).collect(inline=True) == [{"v": 3}] * 3
    with pytest.raises(jr.JobrunnerError, match=r"s\.b"):
        rows.select(v=at("s.b")).collect(inline=True)

    write_events(tmp_path / "a.json", [*events, {"extra": 1}])
    with pytest.raises(jr.JobrunnerError, match="'extra'"):
        rows.select(v=at("s.a")).collect(inline=True)


def test_null_tests_and_lengths_see_every_kind(tmp_path):
    events = [{"s": kind, "items": [kind, None]} for kind in [{"a": 1}, {}, None, [{"a": 1}], [], "text"]]
    rows = jr.read_json(write_events(tmp_path / "a.json", [*events, {}]))
    results = rows.select(null=at("s").is_null(), length=at("items").list.len()).collect(inline=True)

    assert [row["null"] for row in results] == [False, False, True, False, False, False, True]
    assert [row["length"] for row in results] == [2] * 6 + [None]


def test_late_clash_of_unused_fields_is_found(tmp_path):
    rows = jr.read_json(write_events(tmp_path / "a.json", [EVENT] * 4 + [{"late": 1, "s": {"late": 2}}]))
    with pytest.raises(jr.JobrunnerError, match="'late' of 's' is a column too"):
        rows.unnest("s").select("a").collect(inline=True)


def test_error_for_misspelled_path_lists_the_other_fields(tmp_path):
    rows = jr.read_json(write_events(tmp_path / "a.json", [EVENT] * 4))
    with pytest.raises(jr.JobrunnerError, match=r"no record has the field 'e'.*'c', 'd'"):
        rows.select(v=at("s.in.e")).collect(inline=True)


def test_path_is_found_among_countless_names(tmp_path):
    events = [{"s": {f"n{row}_{number}": row for number in range(100)}} for row in range(8)]
    rows = jr.read_json(write_events(tmp_path / "a.json", events))
    assert rows.aggregate(v=jr.Sum(at("s.n7_0"))).collect(inline=True) == [{"v": 7}]


def test_function_gets_whole_record(tmp_path):
    rows = jr.read_json(write_events(tmp_path / "a.json", [EVENT] * 4))
    assert rows.filter(at("s.a") > 0).map(repr).collect(inline=True) == [repr(EVENT)] * 4


def test_line_that_is_malformed_in_unused_field_is_kept_whole(tmp_path):
    bad_line = '{"s": {"a": 1, "in": {"d": [1,]}}}'
    (tmp_path / "a.json").write_text(f"{json.dumps(EVENT)}\n" * 5 + bad_line)
    rows = jr.read_json(tmp_path / "a.json", on_error="keep").select(a=at("s.a"))
    rows.write_parquet(tmp_path / "out", inline=True)

    assert pq.read_table(tmp_path / "out").to_pydict() == {"a": [1] * 5}
    (kept,) = jr.open_output(tmp_path / "out", name="bad_records")
    assert (kept["line"], kept["record"]) == (6, bad_line)
