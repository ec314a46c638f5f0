"""GET /metrics, in the text formats of Prometheus and OpenMetrics.

Nothing is counted for it while nobody asks, and nothing here runs in a process that was never asked. A process collects
its numbers in its event loop. A thread makes the text.
"""

import asyncio
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cache
from itertools import accumulate
from typing import Any

from aiohttp import web
from prometheus_client import ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector

import jobrunner
from jobrunner.clock import DurationCounts
from jobrunner.master.state.commands import LEVEL

METRICS = "/metrics"
_PREFIX = "jobrunner_"
Values = Mapping[Any, float]  # Numbers by a tuple with the values of the labels.


def gauge(name: str, help: str, value: float | Values, labels: Sequence[str] = ()) -> Metric:
    return _fill(GaugeMetricFamily(_PREFIX + name, help, labels=labels), value)


def counter(name: str, help: str, value: float | Values, labels: Sequence[str] = ()) -> Metric:
    """`name` has no `_total`: it is added."""
    return _fill(CounterMetricFamily(_PREFIX + name, help, labels=labels), value)


def _fill(family: GaugeMetricFamily | CounterMetricFamily, value: float | Values) -> Metric:
    for labels, number in (value if isinstance(value, Mapping) else {(): value}).items():
        family.add_metric(labels, number)
    return family


def histogram(
    name: str,
    help: str,
    values: Mapping[Any, tuple[Sequence[int], float]],
    bounds: Sequence[float],
    labels: Sequence[str] = (),
) -> Metric:
    """`values` has numbers by bucket, and the sum. The last bucket has no bound."""
    family = HistogramMetricFamily(_PREFIX + name, help, labels=labels)
    names = [*map(str, bounds), "+Inf"]
    for of, (counts, total) in values.items():
        family.add_metric(of, list(zip(names, accumulate(counts), strict=True)), total)
    return family


def durations(name: str, help: str, values: Mapping[Any, DurationCounts], labels: Sequence[str] = ()) -> Metric:
    counts = {of: (list(one.counts), one.total_s) for of, one in values.items()}
    return histogram(name, help, counts, DurationCounts.BOUNDS_S, labels)


def build_info() -> Metric:
    values = {(jobrunner.__version__, str(LEVEL)): 1.0}
    return gauge("build_info", "Version of the program, and the highest log level that it knows.", values,
                 ("version", "level"))  # fmt: skip


class _Collected(Collector):
    def __init__(self, metrics: Iterable[Metric]) -> None:
        self._metrics = metrics

    def collect(self) -> Iterator[Metric]:
        yield from self._metrics
        yield from _process().collect()


@cache
def _process() -> ProcessCollector:
    return ProcessCollector(registry=None)


async def metrics_response(request: web.Request, metrics: Iterable[Metric]) -> web.Response:
    """Return the metrics as text. A thread goes through `metrics`, so they must not refer to what changes."""
    encode, content_type = choose_encoder(request.headers.get("Accept", ""))
    body = await asyncio.to_thread(encode, _Collected(metrics))
    response = web.Response(body=body, headers={"Content-Type": content_type}, zlib_executor_size=0)
    response.enable_compression()
    return response
