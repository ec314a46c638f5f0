"""Find the most frequent words in two steps: count all words, then select the top ones in descending order.

jobrunner run examples/top_words.py examples/data/rhymes --param words=3
"""

import heapq
from collections.abc import Iterator

from jobrunner import Job, Step, Sum, param


def words(line: str) -> Iterator[tuple[str, int]]:
    for word in line.split():
        yield word, 1


class Top:
    """A mapper that keeps the `words` (default 10) most frequent words of its task. `best` merges the results."""

    def __init__(self) -> None:
        self.heap: list[tuple[int, str]] = []

    def __call__(self, counted: tuple[str, int]) -> None:
        word, count = counted
        heapq.heappush(self.heap, (count, word))
        if len(self.heap) > param("words", default=10):
            heapq.heappop(self.heap)

    def close(self) -> Iterator[tuple[None, tuple[int, str]]]:
        for item in self.heap:
            yield None, item


def best(_: None, found: Iterator[tuple[int, str]]) -> Iterator[tuple[str, int]]:
    for count, word in heapq.nlargest(param("words", default=10), found):
        yield word, count


job = Job(steps=[Step(map=words, reduce=Sum()), Step(map=Top, reduce=best)])
