"""Suggestions for error messages: the equivalents of methods that users know from pandas, Polars and Spark."""

import re

from jobrunner.support.expression_advice import WHOLE_GROUPS

_AGGREGATE_EXAMPLE = 'aggregate(total=Sum("cents"), n=Count())'
_PIVOT_EXAMPLE = 'aggregate(tea=Sum(when(col("kind") == "tea").then("cents"))), with one reducer for each new column'
_UNPIVOT_EXAMPLE = (
    'select("id", pair=jr.concat_list(*(jr.struct(name=jr.lit(name), value=jr.col(name)) for name in columns)))'
    '.explode("pair").unnest("pair")'
)
_SHIFT_EXAMPLE = 'with_columns(previous=col("name").shift().over(key, order_by="time"))'

DATASET_FIXES = {
    "agg": _AGGREGATE_EXAMPLE,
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
    "group_by_key": "groupby(key).map_groups(function)",
    "head": "show(), or limit(count)",
    "iter_batches": "write_parquet(url), then pyarrow.RecordBatchReader.from_stream(jr.open_output(url))",
    "merge": "join(other, on=key)",
    "nlargest": "sort(key, descending=True).limit(count)",
    "order_by": "sort(key)",
    "print_schema": "schema",
    "query": "filter(expression)",
    "random_shuffle": "shuffle(seed)",
    "shape": "count() and schema",
    "slice": "limit(count, offset=start)",
    "sort_values": "sort(key)",
    "to_csv": "write_csv(url)",
    "to_parquet": "write_parquet(url)",
    "train_test_split": 'filter(col("id").hash() % 100 < 5), and the opposite filter',
    "unique": "distinct()",
    "where": "filter(expression)",
    "with_column": "with_columns(name=expression)",
    **dict.fromkeys(("cache", "checkpoint", "persist"), "materialize(), and go on with the dataset that it returns"),
    "coalesce": "repartition(count), or reducers=count in a write method for the number of files",
    **dict.fromkeys(("pivot", "pivot_table"), f"groupby(key).{_PIVOT_EXAMPLE}"),
    **dict.fromkeys(("melt", "unpivot"), _UNPIVOT_EXAMPLE),
    **dict.fromkeys(("join_asof", "merge_asof"), f"union(), and then groupby(key).{WHOLE_GROUPS}"),
    **dict.fromkeys(("reset_index", "with_row_count", "zip_with_index"), "with_row_index()"),
    **dict.fromkeys(("reduce", "reduce_by_key"), f"{_AGGREGATE_EXAMPLE}, or groupby(key).map_groups(function)"),
    "cross_join": 'join(other, how="cross")',
    "rolling": f"groupby(key).{WHOLE_GROUPS}",
    "shift": _SHIFT_EXAMPLE,
}
GROUP_FIXES = {
    "apply": "map_groups(function)",
    "pivot": _PIVOT_EXAMPLE,
    "shift": _SHIFT_EXAMPLE,
    "transform": 'with_columns(total=Sum("cents").over(key))',
    **dict.fromkeys(("apply_in_pandas", "map_batches", "rolling"), WHOLE_GROUPS),
    **dict.fromkeys(("agg", "count", "max", "mean", "min", "size", "std", "sum"), _AGGREGATE_EXAMPLE),
}
_JOIN_FIXES = {
    **dict.fromkeys(("right", "rightouter"), "swap the sides, and write 'left'"),
    **dict.fromkeys(("full", "fullouter"), "write 'outer'"),
    "leftouter": "write 'left'",
    "leftsemi": "write 'semi'",
    "leftanti": "write 'anti'",
}


def join_advice(how: object) -> str:
    fix = _JOIN_FIXES.get(str(how).replace("_", ""))
    return f"; {fix}" if fix else ""


def missing_attribute_error(owner: object, name: str, fixes: dict[str, str]) -> AttributeError:
    text = f"{type(owner).__name__!r} object has no attribute {name!r}"

    # Spark writes its names in camel case.
    snake_case = re.sub("(?=[A-Z])", "_", name).lower()
    if fix := fixes.get(snake_case):
        text += f"; use {fix}"
    elif snake_case != name and hasattr(type(owner), snake_case):
        text += f"; use {snake_case}"
    return AttributeError(text, name=name, obj=owner)
