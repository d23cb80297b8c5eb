"""Tables and progress bars on a terminal."""

from __future__ import annotations

import re
import sys

import pytest

from cluster.cli.commands.image import show_pull
from cluster.client.json_object import JsonObject
from cluster.terminal.output import Bar, Table, echo, progress_display, show

STYLE = re.compile(r"\x1b\[[\d;]*m")
HOSTILE = "[red]x[/bad] :smile: \x1b]0;title\x07\x9b2J"
SHOWN = "[red]x[/bad] :smile:  ]0;title  2J"
ID = "k" * 25
TASKS = Table(
    {"ID": "ID", "CurrentState": "STATE", "Error": "ERROR"},
    [{"ID": ID, "CurrentState": "Running", "Error": "no suitable node " * 5 + "found"}],
)


def use_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)


def test_table_wraps_only_free_text_to_fit(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    use_terminal(monkeypatch)
    show(TASKS, "")
    output = capsys.readouterr().out
    lines = STYLE.sub("", output).splitlines()
    assert "\x1b[32mRunning" in output
    assert max(map(len, lines)) <= 80
    assert lines[1].startswith(f"{ID}   Running   no suitable")
    assert lines[-1].endswith("found")


def test_table_keeps_cells_whole_on_a_narrow_terminal(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    show(TASKS, "")
    piped = capsys.readouterr().out
    use_terminal(monkeypatch)
    monkeypatch.setenv("COLUMNS", "20")
    show(TASKS, "")
    assert STYLE.sub("", capsys.readouterr().out) == piped


def test_table_has_no_color_when_no_color_is_set(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    use_terminal(monkeypatch)
    monkeypatch.setenv("NO_COLOR", "1")
    show(TASKS, "")
    assert set(STYLE.findall(capsys.readouterr().out)) == {"\x1b[1m", "\x1b[0m"}


def test_untrusted_text_cannot_inject_markup_or_control_sequences(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    use_terminal(monkeypatch)
    for style in ("", "{{.Name}}", "table {{.Name}}"):
        show(Table({"Name": "NAME"}, [{"Name": HOSTILE}]), style)
        assert SHOWN in capsys.readouterr().out
    echo(f"a\t{HOSTILE}\nb")
    assert capsys.readouterr().out == f"a\t{SHOWN}\nb\n"
    with progress_display() as draw:
        assert draw
        draw([("web", 1, 2, HOSTILE)])
    assert SHOWN in capsys.readouterr().out


def test_pull_draws_one_bar_per_layer() -> None:
    messages = [
        {"id": "abc", "status": "Pulling fs layer"},
        {"id": "1.27", "status": "Downloading", "progressDetail": {"current": 2000}},
        {"id": "abc", "status": "Pull complete"},
        {"status": "Digest: sha256:abc"},
    ]
    frames: list[list[Bar]] = []
    summary = show_pull(map(JsonObject, messages), lambda bars: frames.append(list(bars)))
    assert frames[-1] == [("abc", 2, 2, "Pull complete"), ("1.27", 0, 0, "2kB downloaded")]
    assert summary == ["Digest: sha256:abc"]
