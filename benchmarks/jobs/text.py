"""The input of the word counts, and the scripts that count it."""

from itertools import accumulate
from pathlib import Path

from benchmarks.runner.definition import CPUS

SCRIPTS = Path(__file__).with_name("scripts")


def write_kib(directory: Path, kib: int, *, files: int = 1) -> None:
    """Write lines of 5 to 15 words, with Zipf's distribution over 200,000 words. Frequent words are shorter."""
    import random

    rng = random.Random(0)
    ranks = range(1, 200_001)
    words = ["".join(rng.choices("etaoinshrdlcumwfgypbvk", k=rng.randint(1, 4) + len(str(rank)))) for rank in ranks]
    weights = list(accumulate(1 / rank for rank in ranks))
    for number in range(files):
        with open(directory / f"{number}.txt", "w") as file:
            size = 0
            while size < kib * 1024 // files:
                line = " ".join(rng.choices(words, cum_weights=weights, k=rng.randint(5, 15)))
                size += file.write(line + "\n")


def write_mib(directory: Path, mib: int) -> None:
    """Write two files for each CPU, so that a system that cannot split files keeps them all busy."""
    write_kib(directory, mib * 1024, files=2 * CPUS)
