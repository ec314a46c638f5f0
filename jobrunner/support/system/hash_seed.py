"""The hash seed of every process that runs tasks.

Python randomizes `hash()` of text, and with it the order of sets. A task that is retried or resumed must give the same
keys to the same reducers, on any cluster, so the seed is a constant.
"""

import os
import sys

SEED_VARIABLE = "PYTHONHASHSEED"
HASH_SEED = "0"


def has_hash_seed() -> bool:
    """Return whether this process has the seed. 0 is the one value that Python reports as "not randomized"."""
    return not sys.flags.hash_randomization


def environment_with_hash_seed() -> dict[str, str]:
    """Return this process's environment, for a new interpreter that must have the seed."""
    return {**os.environ, SEED_VARIABLE: HASH_SEED}


def restart_with_hash_seed() -> None:
    """Restart this program with the seed, unless it is already set. Call this before the program has any effect."""
    if os.environ.get(SEED_VARIABLE) != HASH_SEED:
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], environment_with_hash_seed())
