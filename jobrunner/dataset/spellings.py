"""Suggestions for error messages: the equivalents of methods that users know from pandas, Polars and Spark."""

_AGGREGATE_EXAMPLE = 'aggregate(total=Sum("cents"), n=Count())'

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
    "head": "show(), or limit(count)",
    "iter_batches": "write_parquet(url), then pyarrow.RecordBatchReader.from_stream(jr.open_output(url))",
    "merge": "join(other, on=key)",
    "nlargest": "sort(key, descending=True).limit(count)",
    "order_by": "sort(key)",
    "query": "filter(expression)",
    "random_shuffle": "shuffle(seed)",
    "repartition": "reducers=count in a write method",
    "shape": "count() and schema",
    "slice": "limit(count, offset=start)",
    "sort_values": "sort(key)",
    "to_csv": "write_csv(url)",
    "to_parquet": "write_parquet(url)",
    "train_test_split": 'filter(col("id").hash() % 100 < 5), and the opposite filter',
    "unique": "distinct()",
    "where": "filter(expression)",
    "with_column": "with_columns(name=expression)",
}
GROUP_FIXES = {
    "apply": "map_groups(function)",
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
    if name in fixes:
        text += f"; use {fixes[name]}"
    return AttributeError(text, name=name, obj=owner)
