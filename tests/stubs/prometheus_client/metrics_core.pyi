from typing import NamedTuple

class Sample(NamedTuple):
    name: str
    labels: dict[str, str]
    value: float

class Metric:
    name: str
    documentation: str
    type: str
    samples: list[Sample]
    def __init__(self, name: str, documentation: str, typ: str) -> None: ...
    def add_sample(self, name: str, labels: dict[str, str], value: float) -> None: ...
