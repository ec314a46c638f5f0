"""The hash seed of every process that runs tasks.

Python randomizes `hash()` of strings, and therefore the order of sets. A retried or resumed task must send the same
keys to the same reducers on any cluster, so the seed is a constant.
"""

import os
import sys

SEED_VARIABLE = "PYTHONHASHSEED"
HASH_SEED = "0"


def has_hash_seed() -> bool:
    """Return whether this process uses HASH_SEED. Python reports only the seed 0 as "not randomized"."""
    return not sys.flags.hash_randomization


def environment_with_hash_seed() -> dict[str, str]:
    """Return a copy of this process's environment that gives a new interpreter HASH_SEED."""
    return {**os.environ, SEED_VARIABLE: HASH_SEED}


def restart_with_hash_seed() -> None:
    """Restart this program with HASH_SEED, unless it is already set. Call this before any side effects."""
    if os.environ.get(SEED_VARIABLE) != HASH_SEED:
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], environment_with_hash_seed())
