"""Numbers as Prometheus reads them: text format 0.0.4, and OpenMetrics 1.0 (pure).

A `Metric` says once what a number is and how it is read from what a component counts; `collect`
reads it, `render` prints it. So the list of metrics is there without anything that counts: the
documentation is checked against it.

Sources: prometheus.io/docs/instrumenting/exposition_formats, OpenMetrics 1.0 (RFC draft), naming:
prometheus.io/docs/practices/naming.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum
from itertools import accumulate
from typing import Generic, TypeVar

from prometheus_client import exposition as text_format
from prometheus_client import metrics_core
from prometheus_client.openmetrics import exposition as openmetrics_format
from prometheus_client.utils import floatToGoString

TEXT = "text/plain; version=0.0.4; charset=utf-8"
OPEN_METRICS = "application/openmetrics-text; version=1.0.0; charset=utf-8"

_NAME = re.compile(r"[a-z][a-z0-9_]*")
_SUFFIX = {"counter": "_total", "info": "_info"}


class MetricKind(StrEnum):
    """What may be done with a number."""

    COUNTER = "counter"
    """Grows until what counts ends."""
    GAUGE = "gauge"
    HISTOGRAM = "histogram"
    INFO = "info"
    """Is 1; its labels tell."""


@dataclass(frozen=True, slots=True)
class Histogram:
    """How often which size was seen."""

    bounds: tuple[float, ...]
    """Upper bounds, rising."""
    counts: tuple[int, ...]
    """Of each bucket alone; one more than bounds: the last is for what is above them all."""
    total: float
    """Sum of all that was seen."""


Value = float | Histogram
Values = Value | Mapping[str, Value] | Mapping[tuple[str, str], Value]
"""One value; or one for each value of the label, or of the two labels in order."""
S = TypeVar("S")


@dataclass(frozen=True, slots=True)
class Metric(Generic[S]):
    """One metric, read from a component's numbers `S`."""

    kind: MetricKind
    name: str
    help: str
    read: Callable[[S], Values]
    labels: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        names = (self.name, *self.labels)
        suffix = next((s for s in _SUFFIX.values() if self.name.endswith(s)), "")
        if suffix != _SUFFIX.get(self.kind, "") or not all(map(_NAME.fullmatch, names)):
            raise ValueError(f"{self.name} is no name for a {self.kind}")


@dataclass(frozen=True, slots=True)
class MetricFamily:
    """One metric with its values now."""

    kind: MetricKind
    name: str
    help: str
    samples: tuple[tuple[tuple[tuple[str, str], ...], Value], ...]
    """Pairs of labels and value."""


def collect(metrics: Iterable[Metric[S]], numbers: S) -> list[MetricFamily]:
    """Return the metrics with their values in `numbers`."""
    return [
        MetricFamily(m.kind, m.name, m.help, tuple(_samples(m, m.read(numbers)))) for m in metrics
    ]


def render(families: Iterable[MetricFamily], *, is_openmetrics: bool = False) -> str:
    """Return what a scraper reads; `is_openmetrics`: as OpenMetrics. Families have distinct names."""
    encoder = openmetrics_format if is_openmetrics else text_format
    return encoder.generate_latest(_Collector(families)).decode()


def _samples(
    metric: Metric[S], values: Values
) -> Iterator[tuple[tuple[tuple[str, str], ...], Value]]:
    if not isinstance(values, Mapping):
        yield (), values
        return
    for key, value in values.items():
        texts = (key,) if isinstance(key, str) else key
        yield tuple(zip(metric.labels, texts, strict=True)), value


@dataclass(frozen=True, slots=True)
class _Collector:
    """Adapts collected metrics to the `Collector` protocol of prometheus_client."""

    families: Iterable[MetricFamily]

    def collect(self) -> Iterator[metrics_core.Metric]:
        return map(_convert, self.families)


def _convert(family: MetricFamily) -> metrics_core.Metric:
    name = family.name
    base_name = name.removesuffix(_SUFFIX.get(family.kind, ""))
    metric = metrics_core.Metric(base_name, family.help, family.kind.value)
    for labels, value in family.samples:
        if not isinstance(value, Histogram):
            metric.add_sample(name, dict(labels), value)
            continue
        for bound, count in zip((*value.bounds, math.inf), accumulate(value.counts), strict=True):
            metric.add_sample(f"{name}_bucket", dict(labels, le=floatToGoString(bound)), count)
        metric.add_sample(f"{name}_sum", dict(labels), value.total)
        metric.add_sample(f"{name}_count", dict(labels), sum(value.counts))
    return metric
