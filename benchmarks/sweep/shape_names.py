"""The entries of the sweep over shapes: which shapes there are, and which ways through jobrunner each one takes."""

SCALES = {"tenth": 0.1, "whole": 1.0}
SHAPES = ("narrow", "wide", "megabyte", "nested", "arrays", "categoricals", "tiny_files")
KEY_TYPES = ("int", "float", "text", "bytes", "bool", "date", "time", "timestamp", "duration", "decimal", "uuid")

_WAYS = ("read_parquet", "read_json", "read_csv", "from_arrow", "map", "map_batches", "sort", "write_json", "write_csv",
         "write_delta", "collect", "to_arrow")  # fmt: skip
_NOT_FLAT = ("nested", "arrays")


def formats_of(shape: str) -> tuple[str, ...]:
    if shape not in SHAPES:
        return ("parquet",)
    return ("parquet", "jsonl") if shape in _NOT_FLAT else ("parquet", "jsonl", "csv")


def entries() -> list[str]:
    """Return each SHAPE.WAY."""
    pairs = [(shape, way) for shape in SHAPES for way in _WAYS if "csv" in formats_of(shape) or "csv" not in way]
    pairs += [(f"{kind}_keys", "group") for kind in KEY_TYPES]
    return [f"{shape}.{way}" for shape, way in pairs]
