"""The Python function that every side calls in the workloads `comments` and `dedup`."""

import re

_WORD = re.compile(r"[a-z]+")


def keyword(text: str) -> str:
    """Return the first five letters of the longest word."""
    return max(_WORD.findall(text.lower()), key=lambda word: (len(word), word), default="")[:5]
