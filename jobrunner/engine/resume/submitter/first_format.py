"""What our own classes were like in release 0.1.0, whose fingerprints (format 1) hash their modules and all fields.

A run that resumes the work of that release must compute the same hashes, or it could reuse none of its tasks. So a
module whose classes have moved there names their earlier place in `FIRST_MODULE`.
"""

import sys


def first_path(cls: type) -> str:
    module = getattr(sys.modules[cls.__module__], "FIRST_MODULE", cls.__module__)
    return f"{module}.{cls.__qualname__}"
