"""Access to the annotations of users' functions and classes.

Annotations are evaluated when they are first read (PEP 649). Reading them in the usual ways raises NameError
if they use a name that is imported only under `TYPE_CHECKING`.
"""

import inspect
from annotationlib import Format, get_annotations
from collections.abc import Callable
from types import FunctionType


def annotations_of(owner: FunctionType | type) -> dict[str, object]:
    """Return the annotations of a function or class, without those of its bases. An undefined name is a ForwardRef."""
    try:
        return get_annotations(owner, format=Format.FORWARDREF)
    except Exception:
        # An annotation may be any expression, and a program works as long as nothing evaluates a faulty one.
        return {}


def signature_of(function: Callable[..., object], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Like `inspect.signature`, but accept undefined names in annotations."""
    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)
