"""What to write instead of the methods and keywords that users know from pandas, Polars and Spark."""

import functools
import inspect
from collections.abc import Callable
from typing import ParamSpec, TypeVar

from jobrunner.support.error_text import nearest

Parameters = ParamSpec("Parameters")
Result = TypeVar("Result")

_REDUCE = 'aggregate(total=Sum("cents"), n=Count())'

DATASET_FIXES = {
    "agg": _REDUCE,
    "apply": "map(function), or jr.apply() in with_columns()",
    "assign": "with_columns(name=expression)",
    "columns": "schema.names",
    "describe": "aggregate() with Count, Mean, Min and Max, or to_pandas().describe()",
    "drop_duplicates": "distinct()",
    "drop_nulls": 'filter(col("name").is_not_null())',
    "dropna": 'filter(col("name").is_not_null())',
    "dtypes": "schema",
    "fillna": 'with_columns(name=col("name").fill_null(value))',
    "group_by": "groupby(key)",
    "head": "show(), or limit(count)",
    "merge": "join(other, on=key)",
    "nlargest": "sort(key, descending=True).limit(count)",
    "order_by": "sort(key)",
    "query": "filter(expression)",
    "repartition": "reducers=count in a write method",
    "shape": "count() and schema",
    "slice": "limit(count, offset=start)",
    "sort_values": "sort(key)",
    "to_csv": "write_csv(url)",
    "to_parquet": "write_parquet(url)",
    "unique": "distinct()",
    "where": "filter(expression)",
    "with_column": "with_columns(name=expression)",
}
GROUP_FIXES = {
    "apply": "map_groups(function)",
    **dict.fromkeys(("agg", "count", "max", "mean", "min", "size", "std", "sum"), _REDUCE),
}
_KEYWORDS = {
    "ascending": "descending",
    "by": "key",
    "dtype": "types",
    "left_on": "on",
    "na_values": "null_values",
    "sep": "delimiter",
    "separator": "delimiter",
    "subset": "key",
    "suffixes": "suffix",
    "usecols": "columns",
}


def no_attribute(owner: object, name: str, fixes: dict[str, str]) -> AttributeError:
    """Return the error for an attribute that `owner` lacks."""
    text = f"{type(owner).__name__!r} object has no attribute {name!r}"
    if name in fixes:
        text += f"; use {fixes[name]}"
    return AttributeError(text, name=name, obj=owner)


def explains_keywords(function: Callable[Parameters, Result]) -> Callable[Parameters, Result]:
    """Make the TypeError for an unknown keyword argument name the right one."""
    parameters = inspect.signature(function).parameters.values()
    known = [one.name for one in parameters if one.name != "self" and one.kind is not one.VAR_POSITIONAL]

    @functools.wraps(function)
    def checked(*arguments: Parameters.args, **keywords: Parameters.kwargs) -> Result:
        for name in keywords.keys() - known:
            hint = nearest(name, known)
            if _KEYWORDS.get(name) in known:
                hint = f"; use {_KEYWORDS[name]}="
            raise TypeError(f"{function.__name__}: unknown option {name!r}{hint}")
        return function(*arguments, **keywords)

    return checked
