"""Jobs generated from a seed, and a reference implementation that runs them with dicts and lists.

The functions are sensitive to input order and task boundaries, so any deviation changes the output.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any

from jobrunner import Collect, First, Job, Max, Min, Step, Sum, TotalOrder, counter, param
from jobrunner.engine.functions.keys import encode_keys
from jobrunner.engine.shuffle.kernels.partition import hash_column, partition_of
from jobrunner.testing import run_inline

Pairs = list[tuple[Any, Any]]
Outcome = tuple[Pairs, dict[str, int]] | str  # The output and counters, or the error message.

POISON = "found the poison"
COUNTERS = ("mapped", "reduced")
KEYS: dict[str, Callable[[int], Any]] = {
    "int": lambda n: n - 3,
    "str": lambda n: f"k{n}",
    "tuple": lambda n: (n % 2, f"é{n}"),
}
BUILT_IN: dict[Any, Callable[[list[int]], Any]] = {
    Sum: sum,
    Min: min,
    Max: max,
    First: lambda values: values[0],
    Collect: list,
}


def digest(value: Any) -> int:
    """Return a number that depends on each item and on their order."""
    if isinstance(value, int):
        return value
    result = 7
    for item in value.encode() if isinstance(value, str) else value:
        result = (result * 31 + digest(item)) % 10_007
    return result


@dataclass
class Mapper:
    """A mapper that emits up to two pairs per record, and one at the end of its task."""

    key_type: str
    keys: int
    poison: int | None
    seen: int = 0

    def __call__(self, record: Any) -> Pairs:
        counter("mapped").add()
        return self.pairs(record, param("salt", 0))

    def pairs(self, record: Any, salt: int) -> Pairs:
        number = digest(record) + salt
        if number % 11 == self.poison:
            raise ValueError(POISON)
        self.seen += 1
        return [(KEYS[self.key_type]((number + copy) % self.keys), number + self.seen) for copy in range(number % 3)]

    def close(self) -> Pairs:
        return [(KEYS[self.key_type](0), self.seen)]


@dataclass
class Reducer:
    """A reducer that emits one pair per key. With `renames`, its output keys are unordered."""

    renames: bool
    poison: int | None
    seen: int = 0

    def __call__(self, key: Any, values: Iterable[int]) -> Pairs:
        counter("reduced").add()
        return self.pairs(key, list(values))

    def pairs(self, key: Any, values: list[int]) -> Pairs:
        if digest(values) % 11 == self.poison:
            raise ValueError(POISON)
        self.seen += 1
        return [(digest(values) % 4 if self.renames else key, digest([*values, self.seen]))]


def add(key: Any, values: Iterable[int]) -> Iterator[tuple[Any, int]]:
    yield key, sum(values)


def by_digest(key: Any, reducers: int) -> int:
    return digest(key) % reducers


def draw_step(chance: Random, *, is_only: bool) -> Step:
    def poison() -> int | None:
        return chance.randrange(11) if chance.random() < 0.1 else None

    mapper = Mapper(chance.choice(list(KEYS)), chance.choice([2, 7, 30]), poison())
    step = partial(Step, map=mapper)
    kind = chance.choice(["map only", "built in", "built in", "combined", "object", "object"])
    if kind == "map only":
        return step()
    if kind == "object":
        reducer = Reducer(chance.random() < 0.5, poison())
        return step(reduce=reducer, sort_values=chance.random() < 0.4, partition=chance.choice([None, by_digest]))
    partition = chance.choice([None, by_digest, TotalOrder() if is_only and mapper.poison is None else None])
    if kind == "combined":
        return step(reduce=add, combine=add, partition=partition)
    return step(reduce=chance.choice(list(BUILT_IN))(), partition=partition)


@dataclass
class Case:
    """A job and its equally sized splits, as `run_inline` creates them."""

    job: Job
    splits: list[list[str]]
    reducers: int
    params: dict[str, int]
    _counters: Counter[str] = field(default_factory=Counter)
    _succeeded: int = 0  # Calls of the current step's map function.

    @classmethod
    def draw(cls, seed: int) -> "Case":
        chance = Random(seed)
        count, size = chance.randint(1, 3), chance.randint(1, 12)
        job = Job(
            steps=[draw_step(chance, is_only=count == 1) for _ in range(count)],
            output_format=chance.choice(["text", "jsonl", "parquet"]),
            on_error=chance.choice(["fail", "skip"]),
        )
        splits = [[f"line {chance.randrange(50)}" for _ in range(size)] for _ in range(chance.randint(1, 3))]
        return cls(job, splits, chance.randint(1, 3), chance.choice([{}, {"salt": chance.randrange(9)}]))

    def inline(self) -> Outcome:
        records, counters = [line for split in self.splits for line in split], dict[str, int]()
        tasks: dict[str, Any] = {"mappers": len(self.splits), "reducers": self.reducers}
        try:
            return run_inline(self.job, records, params=self.params, counters=counters, **tasks), counters
        except Exception as error:
            if POISON not in str(error):
                raise
            return POISON

    def reference(self) -> Outcome:
        self._counters.clear()
        parts: list[Any] = self.splits
        try:
            for step in self.job.steps:
                self._succeeded = 0
                written = [self._map(step.map, part) for part in parts]
                if any(parts) and not self._succeeded:
                    return POISON
                written = written if step.reduce is None else self._reduce(step, written)
                parts = [sorted(part, key=lambda pair: pair[0]) for part in written]  # For the next step.
        except ValueError as error:
            return str(error)
        return [pair for part in written for pair in part], dict(self._counters)

    def _map(self, original: Any, records: list[Any]) -> Pairs:
        mapper, pairs = Mapper(**vars(original)), []
        for record in records:
            self._counters["mapped"] += 1
            with suppress(*([ValueError] if self.job.on_error == "skip" else [])):
                pairs += mapper.pairs(record, self.params.get("salt", 0))
                self._succeeded += 1
        return pairs + mapper.close()

    def _reduce(self, step: Step, mapped: list[Pairs]) -> list[Pairs]:
        groups: list[dict[Any, list[int]]] = [{} for _ in range(self.reducers)]
        for key, value in (pair for part in mapped for pair in part):
            groups[self._partition(step, key)].setdefault(key, []).append(value)
        if not isinstance(step.reduce, Reducer):
            fold = BUILT_IN.get(type(step.reduce), sum)
            return [[(key, fold(values)) for key, values in sorted(group.items())] for group in groups]
        parts: list[Pairs] = []
        for group in groups:
            reducer = Reducer(**vars(step.reduce))
            parts.append([])
            for key, values in sorted(group.items()):
                self._counters["reduced"] += 1
                parts[-1] += reducer.pairs(key, sorted(values) if step.sort_values else values)
        return parts

    def _partition(self, step: Step, key: Any) -> int:
        if isinstance(step.partition, TotalOrder):
            # The concatenated parts are sorted regardless of their boundaries.
            return 0
        if step.partition is not None:
            return step.partition(key, self.reducers)
        return int(partition_of(hash_column(encode_keys([key])), self.reducers)[0])
