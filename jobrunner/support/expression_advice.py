"""Advice for what expressions lack: our own spelling if there is one, or else Polars'.

It is not part of `dataset`, because the reducers and the top-level package give it too.
"""

import functools
import inspect
from collections.abc import Callable, Collection, Iterable
from typing import ParamSpec, TypeVar

_Parameters = ParamSpec("_Parameters")
_Result = TypeVar("_Result")
_Class = TypeVar("_Class", bound=type)

NEEDS_SCHEMA = "needs rows with a schema; pass schema= to read_json(), from_items() or the step with your function"
POLARS_STANDS_ALONE = (
    "a Polars expression must be a whole argument of select(), with_columns() or filter(), and does not mix with "
    "jobrunner's; compute it as a column first, and use that column's name here"
)
WHOLE_GROUPS = 'map_groups(function, sort_by="time", batch_format="polars"), or "pandas"'

# Our spellings of expression methods. All other names get `polars_advice`.
_ONE_ROW_FIXES = {
    "alias": "a keyword to name a result, as in with_columns(name=expression)",
    "astype": "cast(type)",
    "between": "is_between(lower_bound, upper_bound)",
    "dt.to_string": "dt.strftime(format)",
    "dt.tz_convert": "convert_time_zone()",
    "fillna": "fill_null(value)",
    "isin": "is_in(constants)",
    "log10": "log(10)",
    "str.strptime": "str.to_date(format) or str.to_datetime(format)",
    **dict.fromkeys(("isna", "isnull"), "is_null()"),
    **dict.fromkeys(("notna", "notnull"), "is_not_null()"),
    **dict.fromkeys(("asc", "desc"), "sort(key, descending=True) for the direction"),
    **dict.fromkeys(("apply", "map_batches", "map_elements", "udf"), "jr.apply(function, *columns, type=)"),
    **dict.fromkeys(("add", "sub", "mul", "truediv", "floordiv", "mod", "pow", "neg"), "the operators + - * / // % **"),
    **dict.fromkeys(("eq", "ne", "lt", "le", "gt", "ge", "and_", "or_", "not_"), "the operators == != < <= > >= & | ~"),
}
_SEVERAL_ROWS_FIXES = {
    "diff": "expression - expression.shift().over(key, order_by=...)",
    "lead": "shift(-1).over(key, order_by=...)",
    "over": "over() directly after shift(), cum_sum(), jr.row_number(), a rank, or a reducer such as jr.Sum()",
    "rank": "jr.rank().over(key, order_by=expression)",
    "first": "aggregate(name=jr.First(expression))",
    "implode": "aggregate(name=jr.Collect(expression))",
    "int_range": "with_row_index()",
    "len": "aggregate(name=jr.Count()), or add .over(key) to that reducer",
    "n_unique": "aggregate(name=jr.CountDistinct(expression))",
    "std": "aggregate(name=jr.Std(expression))",
    "unique": "the dataset's distinct()",
    **dict.fromkeys(("median", "quantile"), "aggregate() with jr.Quantile"),
    **dict.fromkeys(("cum_sum", "cumsum"), "jr.col(name).cum_sum().over(key, order_by=...)"),
    **dict.fromkeys(("lag", "shift"), "jr.col(name).shift(1).over(key, order_by=...)"),
    **{name: f"the dataset's {name}()" for name in ("explode", "filter", "limit", "sample", "shuffle", "sort")},
    **{
        name: f"aggregate(name=jr.{name.title()}(expression)), or add .over(key) to that reducer"
        for name in ("count", "max", "mean", "min", "sum")
    },
}

# Our names for the top-level names of pandas, Polars, Spark and Ray Data, which are given in their `_plain_spelling`.
_TOP_LEVEL_FIXES = {
    **dict.fromkeys(("frompandas", "frompolars", "dataframe", "createdataframe"), "jr.from_arrow(frame)"),
    **dict.fromkeys(("parallelize", "range", "fromlist", "fromdicts", "fromrecords"), "jr.from_items(items)"),
    **dict.fromkeys(("avg", "average"), "jr.Mean"),
    **dict.fromkeys(("stddev", "stdev"), "jr.Std"),
    **dict.fromkeys(("var", "variance"), "jr.Std, and square the result"),
    **dict.fromkeys(("median", "percentile"), "jr.Quantile"),
    **dict.fromkeys(("distinct", "nunique"), "jr.CountDistinct"),
    **dict.fromkeys(("collectlist", "arrayagg"), "jr.Collect"),
    **dict.fromkeys(("concat", "union"), "the dataset's union() for rows, or jr.concat_str() for text"),
    **dict.fromkeys(("merge", "join"), "the dataset's join()"),
    **dict.fromkeys(("udf", "pandasudf"), "jr.apply(function, *columns, type=), or the dataset's map()"),
    **dict.fromkeys(("init", "sparksession"), "jr.configure() for defaults; a run starts its own cluster"),
    "broadcast": "the dataset's join(), which broadcasts a small side by itself",
    "column": "jr.col(name)",
    "sql": "the methods of a dataset, or jr.read_database() for a query that a database runs",
}


def expression_advice(name: str) -> str:
    """Return the way to get a function or a method that expressions lack, such as "sin" or "str.reverse"."""
    fix = _ONE_ROW_FIXES.get(name) or _SEVERAL_ROWS_FIXES.get(name)
    return f"use {fix}" if fix else polars_advice(name)


def top_level_advice(name: str, known: Collection[str]) -> str:
    """Return advice for a name that the package lacks, which may be a typo or a function of Polars."""
    from difflib import get_close_matches  # Lazy, because every task imports this module.

    spelling = _plain_spelling(name)
    if fix := _TOP_LEVEL_FIXES.get(spelling):
        return f"use {fix}"
    if name.startswith(("read_", "scan_")):
        return f"the readers are {', '.join(sorted(each for each in known if each.startswith('read')))}"
    if name.startswith(("write_", "sink_")):
        return "a dataset writes itself, as in rows.write_parquet(url)"

    similar = [each for each in known if _plain_spelling(each) == spelling]
    if similar and name not in _SEVERAL_ROWS_FIXES:
        return f"did you mean {similar[0]}?"

    # A similar name may mean something else, as min_horizontal does for mean_horizontal, so the advice stays.
    guess = "".join(f"did you mean {each}? Otherwise, " for each in get_close_matches(name, known, n=1, cutoff=0.8))
    if name.startswith("from_"):
        return f"{guess}use jr.from_arrow() for a table or a data frame, or jr.from_items() for Python objects"
    if name[:1].isupper():
        return f"{guess}see dir(jobrunner) for all names; for an aggregate that is missing, subclass jr.Aggregate"
    return f"{guess}for an expression, {expression_advice(name)}"


def _plain_spelling(name: str) -> str:
    return name.lower().replace("_", "")


def polars_advice(feature: str) -> str:
    return (
        f"if Polars has {feature}, write the whole expression with pl.col(): select(), with_columns() and filter() "
        f"take one that works row by row. Otherwise use jr.apply(), or for several rows groupby(key).{WHOLE_GROUPS}"
    )


def several_rows_advice(methods: Iterable[str]) -> str:
    """Return our spelling of the first of these methods of a Polars expression that has one."""
    fixes = (_SEVERAL_ROWS_FIXES[name] for name in methods if name in _SEVERAL_ROWS_FIXES and name != "over")
    return f"use {next(fixes, f'groupby(key).{WHOLE_GROUPS}')}"


def advising(function: Callable[_Parameters, _Result]) -> Callable[_Parameters, _Result]:
    """Add advice to the TypeError for arguments that a function of expressions does not have."""

    @functools.wraps(function)
    def call(*arguments: _Parameters.args, **keywords: _Parameters.kwargs) -> _Result:
        try:
            return function(*arguments, **keywords)
        except TypeError as error:
            # A further frame means that the arguments fit, and the function's body has raised.
            if error.__traceback__ and error.__traceback__.tb_next:
                raise
            names = ", ".join(name for name in inspect.signature(function).parameters if name != "self")
            raise TypeError(f"{error}; it takes ({names}); {polars_advice('these arguments')}") from None

    return call


def advising_methods(cls: _Class) -> _Class:
    """Apply `advising` to all public methods of a class."""
    for name, member in list(vars(cls).items()):
        if inspect.isfunction(member) and not name.startswith("_"):
            setattr(cls, name, advising(member))
    return cls
