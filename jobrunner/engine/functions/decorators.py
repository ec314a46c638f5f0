"""The `@batch` and `@whole_split` decorators, for map functions that process many records per call."""

from jobrunner.engine.functions.traits import Function, set_traits


def batch(function: Function) -> Function:
    """Decorate a map function so that it takes a `pyarrow.RecordBatch` of a few megabytes instead of one record.

    Args:
        function: A function, or a class with `__call__`. Text arrives in the column `line`, and batch boundaries
            depend only on the input. It returns None, or a table with the columns `key` and `value`. With
            `reduce=Count()`, `value` is optional. The last function of a job may return any columns, as rows.
    """
    return set_traits(function, takes="batches", gives="tables")


def whole_split(function: Function) -> Function:
    """Decorate a map function so that it takes an iterator over all records of its task instead of one record.

    Args:
        function: A function, or a class with `__call__`. It is called once for each task, and may yield results at
            any time. Any state that it accumulates must fit in the task's memory.
    """
    return set_traits(function, is_stage_function=True)
