"""The declarations of problems agree with each other, and with the code that reports them."""

import ast
from collections.abc import Iterator
from string import Formatter

from cluster.model.problems import KINDS, problem
from cluster.model.problems.checks import CHECK_KINDS
from cluster.model.problems.nodes import NODE_KINDS
from cluster.model.problems.reported import REPORTED_KINDS
from cluster.model.problems.services import SERVICE_KINDS
from cluster.node.member.conditions import CHECKS
from tests.support.previous_release import CHECKOUT

_MODULES = (
    *(CHECKOUT / "cluster/node/doctor").glob("*.py"),
    CHECKOUT / "cluster/api/admin/doctor.py",
)
_SUPPLIED = {"problem": set[str](), "_blocked": {"port", "iptables"}, "each": {"finding"}}
"""The functions that create the result of a check, each with the values that it adds itself."""


def syntax_of_checks() -> Iterator[ast.AST]:
    for path in _MODULES:
        yield from ast.walk(ast.parse(path.read_text()))


def test_code_names_one_kind_and_no_check() -> None:
    assert len(KINDS) == sum(map(len, (REPORTED_KINDS, NODE_KINDS, SERVICE_KINDS, CHECK_KINDS)))
    assert not KINDS.keys() & {kind.check for kind in CHECK_KINDS}


def test_each_declared_result_is_reported_by_a_check() -> None:
    named = {node.value for node in syntax_of_checks() if isinstance(node, ast.Constant)}
    unused = [it for it in CHECK_KINDS if it.code not in named and it.check not in CHECKS.values()]
    assert unused == []


def test_checks_supply_the_values_of_their_texts() -> None:
    """Some results need a broken host, so a missing value would show only there."""
    seen: set[str] = set()
    for node in syntax_of_checks():
        match node:
            case ast.Call(func=ast.Name(id=called), args=[ast.Constant(value=str(code)), *_]):
                given = {keyword.arg for keyword in node.keywords}
                if called in _SUPPLIED and None not in given:  # `None` stands for `**values`
                    parts = Formatter().parse(KINDS[code].text + KINDS[code].remedy)
                    needed = {name for _, name, _, _ in parts if name}
                    assert needed == given | _SUPPLIED[called], code
                    seen.add(called)
            case _:
                pass
    assert seen == _SUPPLIED.keys()


def test_remedy_follows_as_a_sentence_or_as_a_clause() -> None:
    assert problem("gossip-alive", "w1").message == "alive"
    assert problem("no-wireguard", "w1").message.endswith(
        "/dev/net/tun. Run `modprobe tun` as root, let the daemon's user read and write "
        "/dev/net/tun, and restart the daemon"
    )
    assert problem("daemon-not-running", "w1").message.endswith(
        "is not running: run `sudo systemctl start hivewire`"
    )
