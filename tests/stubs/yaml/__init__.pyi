from collections.abc import Iterator
from typing import Any

class Mark:
    index: int
    line: int
    column: int

class YAMLError(Exception): ...

class MarkedYAMLError(YAMLError):
    context: str | None
    problem: str | None
    problem_mark: Mark | None

class Node:
    tag: str
    value: Any
    start_mark: Mark
    end_mark: Mark
    style: str | None

class ScalarNode(Node): ...
class SequenceNode(Node): ...
class MappingNode(Node): ...

class NodeEvent:
    anchor: str | None
    start_mark: Mark

class AliasEvent(NodeEvent): ...

class ScalarEvent(NodeEvent):
    value: str
    tag: str | None
    style: str | None

class CBaseLoader:
    def __init__(self, stream: str) -> None: ...
    def peek_event(self) -> NodeEvent: ...

class SafeDumper:
    def represent_scalar(self, tag: str, value: str, style: str | None = ...) -> ScalarNode: ...

def compose_all(stream: str, Loader: type[CBaseLoader]) -> Iterator[Node]: ...
def dump(
    data: object, *, Dumper: type[SafeDumper], sort_keys: bool, allow_unicode: bool
) -> str: ...
def safe_load(stream: str) -> dict[str, Any]: ...
def safe_dump(data: object, *, default_flow_style: bool | None, width: int) -> str: ...
