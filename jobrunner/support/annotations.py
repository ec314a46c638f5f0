"""Access to the annotations of users' functions and classes, on every version of Python.

Since Python 3.14, annotations are evaluated when they are first read (PEP 649). Reading them in the usual ways raises
NameError if they use a name that is imported only under `TYPE_CHECKING`.
"""

import inspect
import sys
from collections.abc import Callable
from types import FunctionType

if sys.version_info >= (3, 14):
    from annotationlib import Format, get_annotations


def annotations_of(owner: FunctionType | type) -> dict[str, object]:
    """Return the annotations of a function or class, without those of its bases. An undefined name is a ForwardRef."""
    try:
        if sys.version_info >= (3, 14):
            return get_annotations(owner, format=Format.FORWARDREF)
        return inspect.get_annotations(owner)
    except Exception:
        # An annotation may be any expression, and a program works as long as nothing evaluates a faulty one.
        return {}


def signature_of(function: Callable[..., object], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Like `inspect.signature`, but accept undefined names in annotations."""
    if sys.version_info >= (3, 14):
        return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)
    return inspect.signature(function, follow_wrapped=follow_wrapped)
