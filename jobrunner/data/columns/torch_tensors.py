"""PyTorch's tensors as NumPy arrays and in pickles. PyTorch is used only if the user's code has imported it."""

import sys
from collections.abc import Callable
from importlib import import_module
from typing import Any

# The element types that NumPy has too.
_NUMPY_TYPES = frozenset(
    f"torch.{name}" for name in ("bool", "uint8", "int8", "int16", "int32", "int64", "float16", "float32", "float64")
)


def as_array_if_tensor(value: Any) -> object:
    """Convert a tensor on any device to an array. Floats that NumPy lacks, such as bfloat16, become float32."""
    if not issubclass(type(value), getattr(sys.modules.get("torch"), "Tensor", ())):
        return value
    if value.is_floating_point() and str(value.dtype) not in _NUMPY_TYPES:
        value = value.float()
    return value.to_dense().numpy(force=True)


def tensor_reducers() -> dict[type, Callable[[Any], Any]]:
    """Return the entries for tensors in a pickler's dispatch table.

    PyTorch's own pickle of a view holds all of its storage. It also holds an address, so equal tensors differ.
    """
    tensor_class = getattr(sys.modules.get("torch"), "Tensor", None)
    return {} if tensor_class is None else {tensor_class: _reduce_tensor}


def _reduce_tensor(tensor: Any) -> object:
    is_dense = str(tensor.layout) == "torch.strided" and not tensor.is_nested
    if is_dense and tensor.is_cpu and str(tensor.dtype) in _NUMPY_TYPES:
        return _tensor_of, (tensor.numpy(force=True), tensor.requires_grad), vars(tensor) or None

    compact = tensor.detach().clone().requires_grad_(tensor.requires_grad)
    vars(compact).update(vars(tensor))
    return compact.__reduce_ex__(3)


def _tensor_of(array: object, requires_grad: bool) -> object:
    return import_module("torch").tensor(array, device="cpu", requires_grad=requires_grad)
