"""Compute PageRank in ten iterations, each of which is a step of the job.

jobrunner run examples/pagerank.py examples/data/links.txt

Each input line lists a page followed by at least one page that it links to. The ranks sum to the number of pages.
"""

from collections.abc import Iterator

from jobrunner import Job, Step

ROUNDS, DAMPING = 10, 0.85
Links = list[str]
Page = tuple[str, tuple[float, Links]]


def read(line: str) -> Iterator[Page]:
    page, *links = line.split()
    yield page, (1.0, links)


def share(page: Page) -> Iterator[tuple[str, float | Links]]:
    """Divide the page's rank equally among its links, and pass the link list on to the next iteration."""
    name, (rank, links) = page
    yield name, links
    for link in links:
        yield link, rank / len(links)


def add(name: str, values: Iterator[float | Links]) -> Iterator[Page]:
    total, links = 0.0, []
    for value in values:
        if isinstance(value, list):
            links = value
        else:
            total += value
    yield name, (1 - DAMPING + DAMPING * total, links)


def rank(page: Page) -> Iterator[tuple[str, float]]:
    name, (rank, _) = page
    yield name, round(rank, 3)


job = Job(steps=[Step(map=read), *[Step(map=share, reduce=add)] * ROUNDS, Step(map=rank)])
