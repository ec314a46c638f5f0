"""The thread pools of OpenMP, BLAS and Polars follow a task's CPUs, unless the worker's environment sets them."""

import os
import sys
from collections.abc import Collection, Iterable

_OPENMP = "OMP_NUM_THREADS"
_LIBRARIES = {_OPENMP: "openmp", "OPENBLAS_NUM_THREADS": "openblas", "MKL_NUM_THREADS": "mkl"}


def missing_thread_variables() -> tuple[str, ...]:
    """Return the names of the thread count variables that are not set in this process's environment."""
    # The BLAS libraries use OMP_NUM_THREADS if their own variables are unset.
    if os.environ.get(_OPENMP):
        return ()
    return tuple(name for name in _LIBRARIES if not os.environ.get(name))


def resize_thread_pools(variables: Collection[str], threads: int) -> None:
    """Resize the pools that these variables control, in loaded libraries and in those that are loaded later."""
    # Lazy, because most tasks have one CPU.
    from threadpoolctl import ThreadpoolController

    os.environ.update(dict.fromkeys(variables, str(threads)))
    libraries = [_LIBRARIES[name] for name in variables]
    ThreadpoolController().select(internal_api=libraries).limit(limits=threads)

    # PyTorch keeps its own count, and has MKL built in.
    if _OPENMP in variables and "torch" in sys.modules:
        sys.modules["torch"].set_num_threads(threads)


def limit_polars_threads(milli_cpus_of_stages: Iterable[int]) -> None:
    """Size Polars' pool for the job's largest request, because it cannot be resized after its first use."""
    if "POLARS_MAX_THREADS" not in os.environ:
        os.environ["POLARS_MAX_THREADS"] = str(max(1, max(milli_cpus_of_stages) // 1000))
