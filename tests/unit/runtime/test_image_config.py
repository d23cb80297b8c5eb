"""An image's configuration is rejected, or its task can be started, checked and removed."""

import asyncio
import json
import tempfile
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from cluster.agent.tasks.health import probe_of
from cluster.api.docker_json.image import history_view, image_summaries, image_view
from cluster.formats.images.image import ImageError
from cluster.formats.images.manifest import ImageDescription, read_description_untrusted
from cluster.images.inventory import StoredImage
from cluster.linux.state_version import encode_json
from cluster.model.container import HealthCheck
from cluster.runtime.base import TaskRuntimeError
from cluster.runtime.shim.rootfs import StartError
from cluster.runtime.shim.users import resolve_user
from tests.support.prerequisites import CONTAINERS, requires
from tests.unit.runtime.harness import Harness

DIGEST = "sha256:" + "0" * 64
ITEMS_MAX = 25_000
RECORD_BYTES_MAX = 3 * 1024 * 1024

TEXTS = st.sampled_from(
    [None, "", "x", "/", "//.", "/..", "/proc", "/etc/hosts", '["/data"]', "\0", "\ud800", "\x1b\n",
     "-1", "0", "64", "²", "9" * 5000, "SIGRTMIN+3", "SEGV", "/d" * 2000, "x" * 130_000,
     "ö" * 130_000]
)  # fmt: skip
COUNTS = st.sampled_from([0, 2, 1024, 1025, 20_000, 120_000])
NUMBERS = st.sampled_from([None, -(2**63), -1, 1, 2**31, 2**63 - 1, 2**64, 0.5])
LISTS = st.lists(TEXTS, max_size=3) | COUNTS.map(lambda n: [f"V{it}=" for it in range(n)])
MAPS = st.dictionaries(TEXTS, TEXTS, max_size=2) | COUNTS.map(
    lambda n: {f"{it}/udp": "" for it in range(n)}  # with long values, this would take gigabytes
)
HEALTH = st.fixed_dictionaries(
    {"Test": LISTS.map(lambda it: ["CMD", "true", *it])},
    optional=dict.fromkeys(
        ("Interval", "Timeout", "StartPeriod", "StartInterval", "Retries"), NUMBERS
    ),
)


def history(count: int, created: str) -> list[dict[str, str]]:
    return [{"created": created}, *[dict[str, str]()] * count]


FIELDS: dict[str, st.SearchStrategy[object]] = {
    **dict.fromkeys(("User", "WorkingDir", "StopSignal"), TEXTS),
    **dict.fromkeys(("Env", "Entrypoint", "Cmd"), LISTS),
    **dict.fromkeys(("Volumes", "ExposedPorts", "Labels"), MAPS),
    "Healthcheck": HEALTH,
    **dict.fromkeys(("architecture", "os", "created", "author"), TEXTS),
    "history": st.builds(history, COUNTS, TEXTS),
    "unknown": st.sampled_from([60, 500]).map(lambda n: json.loads("[" * n + "]" * n)),
}
CHANGES = st.lists(st.sampled_from(list(FIELDS)), min_size=1, max_size=2, unique=True).flatmap(
    lambda names: st.fixed_dictionaries({name: FIELDS[name] for name in names})
)


@pytest.mark.promise("image-limits")
@requires(CONTAINERS)
@settings(deadline=None)
@given(CHANGES)
@example({"Labels": dict.fromkeys(map(str, range(300_000)), "")})
@example({"Healthcheck": {"Test": ["CMD", "true"], "Interval": 1, "StartInterval": 1}})
@example({"StopSignal": "SIGRTMIN+3", "WorkingDir": "app", "Volumes": {'["/data"]': None}})
@example({"StopSignal": "SIGNOPE"})
def test_extreme_configuration_is_rejected_or_runs(tools: Path, change: dict[str, object]) -> None:
    document = {"rootfs": {"diff_ids": [DIGEST]}, "config": change}
    document |= {name: change[name] for name in change if name.islower()}
    try:
        description = read_description_untrusted(json.dumps(document).encode())
    except ImageError as error:
        assert str(error).startswith("invalid image configuration: ")  # noqa: PT017
        assert len(str(error)) < 300  # noqa: PT017
        return
    config = description.config
    lists = (config.labels, config.environment, config.command, config.exposed_ports)
    assert sum(map(len, (*lists, description.history))) < ITEMS_MAX
    assert len(encode_json(config)) < RECORD_BYTES_MAX
    if probe := probe_of(HealthCheck(), config.health):
        assert min(probe.interval_s, probe.start_interval_s) >= 1.0
    image = StoredImage(DIGEST, (), description, (), 0.0)
    assert json.dumps([image_view(image), history_view(image), image_summaries([image], {})])
    with tempfile.TemporaryDirectory(dir=tools.parent) as directory:
        asyncio.run(_run(Harness(Path(directory), tools), description))


async def _run(harness: Harness, description: ImageDescription) -> None:
    harness.config = config = description.config
    runtime = harness.runtime
    try:
        task = await harness.start("container", user="")
    except TaskRuntimeError:
        # Only the image's files can tell whether these exist.
        assert config.user or config.working_directory or config.volumes or config.entry_point
    else:
        assert await runtime.adopt() == [task.task_id]
        assert runtime.image(task.task_id) is runtime.image(task.task_id), "decoded only once"
        if not config.entry_point:
            assert await harness.execute(task, "echo checked") == "checked\n"
        await runtime.stop(task.task_id, signal="", grace_s=0.0)
        assert not runtime.pid(task.task_id)
    finally:
        await harness.close()
    assert await runtime.adopt() == []


def test_user_with_too_many_groups_is_rejected() -> None:
    groups = "".join(f"g:x:{number}:app\n" for number in range(60_000))
    with pytest.raises(StartError, match="groups"):
        resolve_user("app:x:5:5::/:\n", groups, "app", ())
