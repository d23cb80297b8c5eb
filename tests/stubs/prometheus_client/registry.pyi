from collections.abc import Iterable
from typing import Protocol

from prometheus_client.metrics_core import Metric

class Collector(Protocol):
    def collect(self) -> Iterable[Metric]: ...
