"""Metric definitions and their encoding for Prometheus (pure).

A `Metric` describes a metric and how to read its value from a component's statistics. `metrics_of`
creates one for each field that declares it. `collect` reads the values, and `render` encodes them
with prometheus_client, as text format 0.0.4 or as OpenMetrics 1.0. Because the definitions exist
without running components, tests can check the documentation against them.

Sources: https://prometheus.io/docs/instrumenting/exposition_formats,
https://prometheus.io/docs/instrumenting/content_negotiation and
https://prometheus.io/docs/practices/naming.
"""

import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, is_dataclass
from enum import StrEnum
from itertools import accumulate
from operator import attrgetter
from typing import Annotated, Any, get_args, get_origin, get_type_hints

from prometheus_client import exposition as text_format
from prometheus_client import metrics_core
from prometheus_client.openmetrics import exposition as openmetrics_format
from prometheus_client.utils import floatToGoString

TEXT = "text/plain; version=0.0.4; charset=utf-8"
OPEN_METRICS = "application/openmetrics-text; version=1.0.0; charset=utf-8; escaping=underscores"

_NAME = re.compile(r"[a-z][a-z0-9_]*")
_WEIGHT = re.compile(r"[01](\.[0-9]*)?")
_SUFFIX = {"counter": "_total", "info": "_info"}


class MetricKind(StrEnum):
    """A Prometheus metric type."""

    COUNTER = "counter"
    """A value that only increases, until the component that owns it restarts."""
    GAUGE = "gauge"
    HISTOGRAM = "histogram"
    INFO = "info"
    """A constant 1 whose labels carry the information."""


@dataclass(frozen=True, slots=True)
class Histogram:
    """A distribution of observed values over fixed buckets."""

    bounds: tuple[float, ...]
    """The upper bounds of the buckets, in ascending order."""
    counts: tuple[int, ...]
    """The count of each bucket, not cumulative, followed by the count above the highest bound."""
    total: float
    """The sum of all observed values."""


Value = float | Histogram
Values = Value | Mapping[str, Value] | Mapping[tuple[str, str], Value]
"""A single value, or values keyed by one label value or by a pair of label values."""


@dataclass(frozen=True, slots=True)
class Metric[S]:
    """The definition of a metric, whose value is read from a statistics object of type `S`."""

    kind: MetricKind
    name: str
    help: str
    read: Callable[[S], Values]
    labels: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        names = (self.name, *self.labels)
        suffix = next((s for s in _SUFFIX.values() if self.name.endswith(s)), "")
        if suffix != _SUFFIX.get(self.kind, "") or not all(map(_NAME.fullmatch, names)):
            raise ValueError(
                f"invalid {self.kind} name {self.name!r}: expected lowercase metric and label "
                "names, with the suffix _total on counters only and _info on info metrics only"
            )


@dataclass(frozen=True, slots=True)
class MetricFamily:
    """A metric with its current samples."""

    kind: MetricKind
    name: str
    help: str
    samples: tuple[tuple[tuple[tuple[str, str], ...], Value], ...]
    """(labels, value) pairs, where the labels are (name, value) pairs."""


def metrics_of[S](stats: type[S], *computed: Metric[S]) -> tuple[Metric[S], ...]:
    """Return the metrics that the fields of a statistics class declare, followed by `computed`.

    A field declares a metric with the type `Annotated[int, NAME, HELP]`. The metric is a counter if
    its name ends in `_total`, and otherwise a gauge. A mapping also names its labels, as in
    `Annotated[Mapping[str, int], NAME, HELP, LABEL]`. Nested dataclasses are searched too.

    Declarations are plain strings because `gossip` and `dataplane` cannot import this module.

    Raises:
        ValueError: If a declaration is incomplete or has an invalid name.
    """
    return (*_declared(stats, ""), *computed)


def collect[S](metrics: Iterable[Metric[S]], numbers: S) -> list[MetricFamily]:
    """Read the current samples of each metric from a component's statistics."""
    return [
        MetricFamily(m.kind, m.name, m.help, tuple(_samples(m, m.read(numbers)))) for m in metrics
    ]


def prefers_openmetrics(accept: str) -> bool:
    """Return whether an `Accept` header ranks OpenMetrics 1.0 at least as high as the text format.

    prometheus_client's `choose_encoder` ignores the weights, and claims any requested version.
    """
    weights = {"application/openmetrics-text": 0.0, "text/plain": 0.0}
    for offer in accept.lower().replace(" ", "").split(","):
        media_type, *rest = offer.split(";")
        parameters = dict(it.partition("=")[::2] for it in rest)
        weight = parameters.get("q", "1")
        is_known = media_type == "text/plain" or parameters.get("version", "1.0.0") == "1.0.0"
        if media_type in weights and is_known and _WEIGHT.fullmatch(weight):
            weights[media_type] = max(weights[media_type], float(weight))
    openmetrics, text = weights.values()
    return openmetrics > 0 and openmetrics >= text


def render(families: Iterable[MetricFamily], *, is_openmetrics: bool = False) -> str:
    """Encode metrics as the body of a scrape response.

    Args:
        families: The metrics, which must have distinct names.
        is_openmetrics: Whether to use OpenMetrics instead of the Prometheus text format.
    """
    encode = openmetrics_format.generate_latest if is_openmetrics else text_format.generate_latest
    return encode(_Collector(families)).decode()


def _declared(stats: type, prefix: str) -> Iterator[Metric[Any]]:
    for field, hint in get_type_hints(stats, include_extras=True).items():
        if get_origin(hint) is Annotated:
            _, name, help_text, *labels = get_args(hint)
            kind = MetricKind.COUNTER if name.endswith("_total") else MetricKind.GAUGE
            yield Metric(kind, name, help_text, attrgetter(prefix + field), tuple(labels))
        elif isinstance(hint, type) and is_dataclass(hint):
            yield from _declared(hint, f"{prefix}{field}.")


def _samples[S](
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
