"""The GPUs of a process that runs a job's code: keeping their assignment, using them, and noticing a broken context."""

import os
import re
from typing import Any

from jobrunner.engine.shipping.loading.importing import warn
from jobrunner.engine.shipping.variables import VISIBLE_GPUS
from jobrunner.support.system.portability.process_info import has_loaded_library

# How PyTorch, CuPy, JAX and ONNX Runtime report an error of CUDA, or of a library that has met one.
_CUDA_ERROR = re.compile(r"CUDA (error|failure)|CUDA_ERROR_|cudaError|CU(BLAS|DNN)_STATUS_")
# These leave the context usable.
_ALLOCATION_ERROR = re.compile(r"out.of.memory|MemoryAllocation|ALLOC\w*_FAILED", re.IGNORECASE)


class ProcessGpus:
    def __init__(self) -> None:
        self.are_requested = False  # Some stage of the job asks for GPUs.
        self._assigned = ""

    def assign(self, names: tuple[str, ...]) -> None:
        """Restrict this process to these GPUs for good, if there are any. CUDA reads the variable when it starts."""
        if not names:
            return
        if not self._assigned:
            self._assigned = ",".join(names)
            self._protect_variable()
        os.environ[VISIBLE_GPUS] = self._assigned

    def _protect_variable(self) -> None:
        """Many scripts set the variable themselves. All tasks would then share one GPU, perhaps another user's."""
        environment_class: Any = type(os.environ)
        set_value = environment_class.__setitem__
        delete = environment_class.__delitem__

        def set_unless_assigned(environment: object, key: str, value: str) -> None:
            if key == VISIBLE_GPUS and value != self._assigned:
                warn(f"the job sets {VISIBLE_GPUS}, but a task with gpus= keeps the GPUs that it was given")
                value = self._assigned
            set_value(environment, key, value)

        def delete_only_in_python(environment: object, key: str) -> None:
            # `os.environ.clear()` would never end if the key stayed.
            delete(environment, key)
            os.putenv(VISIBLE_GPUS, self._assigned)

        environment_class.__setitem__ = set_unless_assigned
        environment_class.__delitem__ = delete_only_in_python

    def keeps_imported_device(self, name: str, *, imported: object, submitted: object) -> bool:
        """Return whether a variable keeps the GPU that a worker's import has chosen, where the submitter has none.

        Otherwise, after `DEVICE = "cuda" if ... else "cpu"` on a laptop, tasks would hold a GPU and use the CPU.
        """
        if not self.are_requested or _device_type(submitted) not in ("cpu", "mps"):
            return False
        if _device_type(imported) == "cuda":
            return True
        # No import has defined it, so nothing tells whether the program would have chosen a GPU here.
        if not _device_type(imported) and "device" in name.lower():
            warn(f"the job asks for GPUs, but its variable {name!r} is {submitted!r}; choose the device in the task")
        return False

    def may_be_broken_by(self, error_text: str) -> bool:
        """Return whether an error may make all later CUDA calls of this process fail, as a device-side assert does."""
        if not _CUDA_ERROR.search(error_text) or _ALLOCATION_ERROR.search(error_text):
            return False
        # Otherwise it is the error of a server that the function has called.
        return bool(self._assigned) or has_loaded_library("libcuda.so")


gpus = ProcessGpus()


def _device_type(value: object) -> str:
    """Return "cuda" for "cuda:0", and for that device of PyTorch. Return "" for a value of any other type."""
    is_device = type(value) is str or (type(value).__module__, type(value).__name__) == ("torch", "device")
    return str(value).partition(":")[0] if is_device else ""
