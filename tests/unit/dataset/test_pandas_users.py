"""The operations in docs/pandas.md give what pandas gives, and the habits of its users get useful errors."""

import re

import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner.dataset.spellings import DATASET_FIXES, GROUP_FIXES
from tests.support.documentation import ROOT

pd = pytest.importorskip("pandas")

OPERATIONS = (ROOT / "docs/pandas.md").read_text().partition("## Operations")[2]
PAIRS = re.findall(r"^\| `(.+)` \| `(.+)` \|$", OPERATIONS, re.MULTILINE)
TABLE = pa.table({"k": ["a", "bb", "a", "c"], "v": [1.0, None, 3.0, 2.0]})
OTHER = pa.table({"k": ["a", "z"], "name": ["bb", "y"], "v": [7.0, 8.0]})


def names_for_datasets():
    return {"jr": jr, "c": jr.col, "ds": jr.from_arrow(TABLE), "other": jr.from_arrow(OTHER), "df": TABLE.to_pandas()}


@pytest.mark.parametrize(("theirs", "ours"), PAIRS)
def test_operation_agrees_with_pandas(theirs, ours):
    frame = eval(theirs, {"pd": pd, "df": TABLE.to_pandas(), "other": OTHER.to_pandas()})
    expected = pa.Table.from_pandas(frame, preserve_index=False).to_pylist()
    found = eval(ours, names_for_datasets()).collect(inline=True)
    if ".sort(" in ours:
        assert found == expected
    assert sorted(map(repr, found)) == sorted(map(repr, expected))


@pytest.mark.parametrize(
    ("slip", "advice"),
    [
        ("ds.head()", "show()"),
        ("ds.describe()", "to_pandas().describe()"),
        ("ds.drop_nulls()", "is_not_null()"),
        ("ds.order_by('v')", "sort(key)"),
        ("ds.sort('k', 'v')", "put them in one list"),
        ("ds.sort(c('v').desc())", "descending=True"),
        ("ds.aggregate(mean=jr.Mean('k')).schema", 'null_values=["NA"]'),
        ("other.join(ds, on='name').schema", "only 'k', 'v'; name its key with right_on="),
        ("c('v').dt.tz_convert", 'cast("timestamp[us, tz='),
        ("ds.merge", "join("),
        ("ds.groupby('k').agg", "aggregate("),
        ("ds['v']", 'col("name")'),
        ("ds.filter('v > 1')", "an expression such as"),
        ("ds.join(df, on='k')", "from_arrow()"),
        ("jr.from_items(df)", "from_arrow()"),
        ("c('v').astype", "cast("),
        ("c('v').isna", "is_null()"),
        ("ds.select(month=c('v').dt.month)", "month() without its parentheses"),
        ("ds.filter(c('v').is_null)", "is_null() without its parentheses"),
        ("c('v').cast('float')", '"float64"'),
        ("jr.read_csv('a.csv', types={'v': 'float'})", '"float64"'),
        ("jr.read_csv('a.csv', sep=';')", "use delimiter="),
        ("jr.read_csv('a.csv', delimeter=';')", "did you mean delimiter?"),
        ("ds.sort('v', ascending=False)", "use descending="),
        ("ds.join(other, left_on='k', right_on='name')", "use on="),
    ],
)
def test_slip_names_the_fix(slip, advice):
    with pytest.raises((AttributeError, TypeError, jr.SpecError), match=re.escape(advice)):
        eval(slip, names_for_datasets())


def test_no_advice_is_for_a_method_that_exists():
    assert not DATASET_FIXES.keys() & set(dir(jr.Dataset))
    assert not GROUP_FIXES.keys() & set(dir(jr.GroupedDataset))


def test_narrow_floats_can_still_be_asked_for(tmp_path):
    (tmp_path / "a.csv").write_text("v,w\n0.5,1\n")
    table = jr.read_csv(tmp_path / "a.csv", types={"v": pa.float32(), "w": "float32"}).to_arrow(inline=True)
    assert table.schema.types == [pa.float32(), pa.float32()]
