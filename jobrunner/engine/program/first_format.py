"""What our own classes were like in release 0.1.0, whose fingerprints (format 1) hash their modules and all fields.

A run that resumes the work of that release must compute the same hashes, or it could reuse none of its tasks. So a
module whose classes have moved there names their earlier place in `FIRST_MODULE`, and a struct lists the fields that it
has gained in `added_fields`.
"""

import sys

import msgspec

from jobrunner.support.spec.error_policy import ErrorPolicy


def first_path(cls: type) -> str:
    module = getattr(sys.modules[cls.__module__], "FIRST_MODULE", cls.__module__)
    module = module.replace("jobrunner.lakehouse.format.", "jobrunner.data.formats.lakehouse.")
    return f"{module}.{cls.__qualname__}"


def first_fields(struct: msgspec.Struct) -> tuple[object, ...]:
    """Return the values of a struct's fields. A function without options had no policy."""
    added = getattr(struct, "added_fields", ())
    values = (getattr(struct, name) for name in struct.__struct_fields__ if name not in added)
    return tuple(None if isinstance(value, ErrorPolicy) and value.is_default else value for value in values)
