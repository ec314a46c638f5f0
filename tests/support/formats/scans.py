"""Reading the scans of datasets, in this process and in a job."""

import operator
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal

import pyarrow as pa

import jobrunner as jr
from jobrunner.dataset.expressions.evaluation import Evaluator
from jobrunner.dataset.expressions.tree import columns_in
from jobrunner.dataset.scans.factory import open_scan


def scan_of(url, format="parquet"):
    return open_scan(jr.Input(str(url), format), None)


def table_of(scan, columns=None, filters=()):
    """Return all that a stage would read, after checking its schema."""
    if columns is None:
        columns = scan.schema.names
    schema = pa.schema(map(scan.schema.field, columns))
    return pa.Table.from_batches(scan.narrow(columns, filters).read(), schema)


@jr.batch
def _copy(batch):
    return batch


def run_job(narrowed, output, **options):
    job = jr.Job(inputs=[narrowed.input], map=_copy, output_format="jsonl")
    return job.run(output=output, **{"inline": True, **options})


def job_rows(narrowed, output, **options):
    run_job(narrowed, output, **options)
    return list(jr.open_output(output))


# --- random data and filters -----------------------------------------------------------------------------------------

_NAN = float("nan")
_LONG = "x" * 70
_NOON = datetime(2026, 3, 29, 12)
_TIMES = [
    datetime(1, 1, 2),
    datetime(1969, 12, 31, 23, 59, 59, 999_500),
    _NOON,
    _NOON + timedelta(microseconds=999),
    datetime(9999, 1, 1),
]
# The type and the values of each column, in ascending order.
POOLS = {
    "small": (pa.int32(), [-(1 << 31), -1, 0, 1, 7, (1 << 31) - 1]),
    "large": (pa.int64(), [-(1 << 63), 0, 1 << 53, (1 << 53) + 1, (1 << 63) - 1]),
    "unsigned": (pa.uint64(), [0, 1, (1 << 63) - 1, 1 << 63, (1 << 64) - 1]),
    "real": (pa.float64(), [-float("inf"), -0.5, -0.0, 0.0, 0.1, _NAN, 1e300, float("inf")]),
    "narrow": (pa.float32(), [-1.5, 0.0, _NAN, 0.1, 3e38]),
    "price": (pa.decimal128(9, 2), [Decimal(text) for text in ("-1.29", "0", "0.29", "1.27", "1.28", "9999999.99")]),
    "exact": (
        pa.decimal128(38, 10),
        [Decimal(text) for text in ("-1e20", "1e-10", "1234567890.1234567891", "1234567890.1234567892", "1e27")],
    ),
    "text": (
        pa.string(),
        ["", "a", "ab", "aé", "b", _LONG + "a", _LONG + "z", _LONG + "\U0001f600", "é", "\U0010ffff" * 40],
    ),
    "data": (pa.binary(), [b"", b"a", b"\x7f", b"\x80", b"\xff" * 70]),
    "flag": (pa.bool_(), [False, True]),
    "day": (
        pa.date32(),
        [date(1, 1, 1), date(1582, 10, 10), date(1969, 12, 31), date(2026, 3, 29), date(9999, 12, 31)],
    ),
    "clock": (pa.timestamp("us"), _TIMES),
    "instant": (pa.timestamp("us", "UTC"), [time.replace(tzinfo=UTC) for time in _TIMES]),
}
_COMPARISONS = (operator.eq, operator.ne, operator.lt, operator.le, operator.gt, operator.ge)


def random_table(random, names, *, rows, first_id=0):
    """Return a table in which neighbouring rows have similar values, so that statistics rule some of them out."""
    columns = {"id": pa.array(range(first_id, first_id + rows))}
    for name in names:
        kind, pool = POOLS[name]
        values = []
        while len(values) < rows:
            start = random.randrange(len(pool))
            near = random.choice([pool[start : start + 2], pool[start : start + 1], [pool[start], None], [None]])
            values += random.choices(near, k=random.choice([2, 4, 8]))
        columns[name] = pa.array(values[:rows], kind)
    return pa.table(columns)


def random_filter(random, names, depth=2):
    if depth and random.random() < 0.4:
        left = random_filter(random, names, depth - 1)
        right = random_filter(random, names, depth - 1)
        return random.choice([left & right, left | right, ~left, ~(left | right)])

    name = random.choice(names)
    column = jr.col(name)
    _, pool = POOLS[name]
    value = random.choice(pool)
    if name in ("small", "large", "price") and random.random() < 0.3:
        value = random.choice([0.29, 0.5, _NAN, 1 << 53, float(1 << 53)])

    compare = random.choice(_COMPARISONS)
    choices = [compare(column, value)] * 3 + [compare(jr.lit(value), column), column.is_null(), column.is_not_null()]
    choices.append(column.is_in(random.choices([*pool, None], k=2)))
    if name == "text":
        choices += [column.str.starts_with(value[: random.choice([1, 2, 71])])] * 3
    if name in ("clock", "instant"):
        choices += [compare(column.dt.date(), value.date()), compare(column.dt.year(), value.year)]
    if name == "flag":
        choices.append(column)
    return random.choice(choices)


def matching_ids(table, condition):
    ids = []
    for batch in table.to_batches():
        (mask,) = Evaluator([condition]).evaluate(batch)
        ids += batch["id"].filter(mask).to_pylist()
    return ids


def check_random_filters(random, scan, *, count):
    """Check that no filter loses a row, and return the names of the columns by which rows were skipped."""
    whole = table_of(scan).combine_chunks()
    names = [name for name in whole.schema.names if name in POOLS]
    effective = set()
    for _ in range(count):
        condition = random_filter(random, names)
        kept = table_of(scan, ["id"], [condition])["id"].to_pylist()
        assert set(matching_ids(whole, condition)) <= set(kept), condition
        assert len(set(kept)) == len(kept)
        if len(kept) < len(whole):
            effective.update(columns_in(condition))
    return effective
