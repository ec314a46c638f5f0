"""Detection of pandas and numpy missing values, which are treated as None. Neither library is imported."""

_PANDAS_TYPES = frozenset({"NaTType", "NAType"})
_NUMPY_TYPES = frozenset({"datetime64", "timedelta64"})


def may_be_missing(value_type: type) -> bool:
    """Return whether `is_missing` is true for some value of a type."""
    return value_type.__name__ in _PANDAS_TYPES or value_type.__name__ in _NUMPY_TYPES


def is_missing(value: object) -> bool:
    """Return whether a value is pandas' NA or NaT, or numpy's NaT. A NaN is a number, and is not missing."""
    name = type(value).__name__
    if name in _NUMPY_TYPES:
        # Only NaT is unequal to itself.
        return bool(value != value)
    return name in _PANDAS_TYPES
