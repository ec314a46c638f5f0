"""Partition columns from directory names, as written by Hive and Spark: `orders/day=2026-12-20/part-0.parquet`.

Values are strings unless `Csv.types` declares a type. A column of the same name in the file takes precedence.
"""

from functools import lru_cache

from jobrunner.spec.plan_values import InputFile

_NULL = "__HIVE_DEFAULT_PARTITION__"


@lru_cache(maxsize=256)
def path_columns(url: str) -> dict[str, str | None]:
    """Return the partition columns in a path, outermost directory first."""
    if "=" not in url:
        return {}
    from urllib.parse import unquote  # Spark percent-encodes some characters, such as %3A.

    pairs = [part.partition("=") for part in url.split("/")[:-1] if "=" in part[1:]]
    return {unquote(name): None if value == _NULL else unquote(value) for name, _, value in pairs}


def file_columns(file: InputFile) -> dict[str, str | None]:
    """Return a file's partition columns. Those in a link's path override those of its target."""
    return path_columns(file.url) | path_columns(file.link) if file.link else path_columns(file.url)
