"""GET /metrics in the Prometheus and OpenMetrics text formats.

Metrics are computed only when scraped: values are collected on the event loop and formatted in a thread.
"""

import asyncio
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Any

from aiohttp import web
from prometheus_client import PROCESS_COLLECTOR
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector

import jobrunner
from jobrunner.master.state.commands import LEVEL
from jobrunner.support.system.clock import DurationCounts

METRICS = "/metrics"
_PREFIX = "jobrunner_"
Values = Mapping[Any, float]  # Values keyed by a tuple of label values.


def gauge(name: str, help: str, value: float | Values, labels: Sequence[str] = ()) -> Metric:
    return _fill(GaugeMetricFamily(_PREFIX + name, help, labels=labels), value)


def counter(name: str, help: str, value: float | Values, labels: Sequence[str] = ()) -> Metric:
    """Return a counter. The `_total` suffix is appended to `name` automatically."""
    return _fill(CounterMetricFamily(_PREFIX + name, help, labels=labels), value)


def _fill(family: GaugeMetricFamily | CounterMetricFamily, value: float | Values) -> Metric:
    if not isinstance(value, Mapping):
        value = {(): value}
    for labels, number in value.items():
        family.add_metric(labels, number)
    return family


def histogram(
    name: str,
    help: str,
    values: Mapping[Any, tuple[Sequence[int], float]],
    bounds: Sequence[float],
    labels: Sequence[str] = (),
) -> Metric:
    """Return a histogram with the upper `bounds`. Each value is (bucket counts, sum); the last bucket is unbounded."""
    family = HistogramMetricFamily(_PREFIX + name, help, labels=labels)
    names = [*map(str, bounds), "+Inf"]
    for label_values, (counts, total) in values.items():
        family.add_metric(label_values, list(zip(names, accumulate(counts), strict=True)), total)
    return family


def durations(name: str, help: str, values: Mapping[Any, DurationCounts], labels: Sequence[str] = ()) -> Metric:
    counts = {key: (list(times.counts), times.total_s) for key, times in values.items()}
    return histogram(name, help, counts, DurationCounts.BOUNDS_S, labels)


def build_info() -> Metric:
    values = {(jobrunner.__version__, str(LEVEL)): 1.0}
    return gauge("build_info", "Software version and highest supported feature level.", values, ("version", "level"))


class _StaticCollector(Collector):
    def __init__(self, metrics: Iterable[Metric]) -> None:
        self._metrics = metrics

    def collect(self) -> Iterator[Metric]:
        yield from self._metrics
        yield from PROCESS_COLLECTOR.collect()


async def metrics_response(request: web.Request, metrics: Iterable[Metric]) -> web.Response:
    """Return the metrics as text. `metrics` is iterated in a thread, so it must not refer to mutable state."""
    encode, content_type = choose_encoder(request.headers.get("Accept", ""))
    body = await asyncio.to_thread(encode, _StaticCollector(metrics))
    response = web.Response(body=body, headers={"Content-Type": content_type}, zlib_executor_size=0)
    response.enable_compression()
    return response
