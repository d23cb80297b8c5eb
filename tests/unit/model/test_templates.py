"""Tests of the expansion and validation of Go template placeholders."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.model.errors import ClusterError
from cluster.model.ids import NodeId, ServiceId, TaskId
from cluster.model.service import TaskSpec
from cluster.model.task import Task
from cluster.model.templates import check, expand, values_of

TASK = Task(
    TaskId("t1"),
    ServiceId("s1"),
    "web",
    TaskSpec("x"),
    slot=3,
    node=NodeId("n1"),
    service_labels={"zone": "east", "com.example/zone": "west"},
)


@pytest.mark.parametrize(
    ("template", "text"),
    [
        ("no placeholder }}", "no placeholder }}"),
        ("{{.Service.Name}}-{{ .Task.Slot }}", "web-3"),
        ("{{.Node.ID}} {{.Node.Hostname}} {{.Node.Platform.Architecture}}", "n1 host1 amd64"),
        ("{{.Task.Name}} {{.Task.ID}} {{.Service.ID}}", "web.3.t1 t1 s1"),
        ("{{.Service.Labels.zone}}{{.Service.Labels.none}}", "east"),
        ('{{index .Service.Labels "com.example/zone"}}', "west"),
        ("a {{- /* a remark */ -}} b", "ab"),
        ("a {{- .Task.Slot -}} b", "a3b"),
        ("a {{- .Task.Slot }} b", "a3 b"),
        ('{{env "X"}}', "<X>"),
    ],
)
def test_placeholders_are_expanded(template: str, text: str) -> None:
    values = values_of(TASK, "host1", "x86_64")
    assert expand(template, values, {"env": lambda name: f"<{name}>"}) == text


@pytest.mark.parametrize(
    ("template", "reason"),
    [
        ("{{.Service.Name", "missing }}"),
        ("{{.Service.Nam}}", "unknown template field"),
        ("{{.Service.Labels}}", "unknown template field"),
        ("{{if .Task.Slot}}x{{end}}", "not supported"),
        ('{{secret "x"}}', "function secret is not supported in this field"),
        ('{{index "x"}}', "not supported"),
    ],
)
def test_invalid_or_unsupported_template_is_rejected(template: str, reason: str) -> None:
    with pytest.raises(ClusterError, match=reason):
        check("Env", template)


def test_expand_finishes_on_a_megabyte_of_hostile_input() -> None:
    """A quadratic parser needs hours for either text."""
    with pytest.raises(ClusterError, match="unterminated"):
        expand("{{" * 500_000, {})
    spaces = " " * 1_000_000
    assert expand(spaces + "x{{/**/}}", {}) == spaces + "x"


@given(st.lists(st.sampled_from(["{{", "}}", "{", "-", " ", ".Task.ID", "/*", "index", '"', "\\"])))
def test_expand_succeeds_whenever_check_does(tokens: list[str]) -> None:
    text = "".join(tokens)
    try:
        check("Env", text)
    except ClusterError:
        return
    expand(text, values_of(TASK, "node", "x86_64"))
