"""Relative mounts in `hivewire stack deploy`, against the real API with an in-memory backend."""

import json
import os
import re
import shutil
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.client.stack.storage.local_sources import DIRECTORY_BYTES_MAX, ENTRIES_MAX, read_source
from cluster.formats.engine_api.secret_config import check_file_name
from cluster.formats.volumes.driver import check_name
from cluster.model.container import VOLUME_OWNER_LABEL
from cluster.model.secret_config import CONFIG_BYTES_MAX
from cluster.model.stack.names import hashed_name
from cluster.model.volume import VolumeBinding
from cluster.state.changes import PutVolumeBinding
from tests.support.remedies import printed_commands
from tests.unit.client.conftest import Shell
from tests.unit.client.stack.project_directory import Client

pytestmark = pytest.mark.promise("data-stays-mounted")
DATABASE = {"pg/PG_VERSION": b"17\n", "pg/base/1": b"\0rows"}


@pytest.fixture
def client(shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Client:
    made = Client(shell, tmp_path / "laptop", monkeypatch)
    made.move("laptop")
    return made


@pytest.mark.parametrize("files", [{}, {"pg/.gitkeep": b""}])
@pytest.mark.parametrize("is_on_node", [False, True])
async def test_missing_or_empty_source_becomes_a_volume(
    client: Client, files: dict[str, bytes], *, is_on_node: bool
) -> None:
    client.move("app", is_on_node=is_on_node and not files)
    client.write(files)
    (client.root / "empty").mkdir()
    output = await client.deploy(db="./pg:/pg ./empty:/empty")
    mounts = await client.mounts("db")
    assert re.fullmatch("volume s_pg-[0-9a-f]{10}", mounts["/pg"])
    assert mounts["/empty"].startswith("volume s_empty-")
    assert f"note: ./pg (s_db) is the {mounts['/pg']}\n" in output


@pytest.mark.parametrize("section", ["networks", "secrets", "configs"])
async def test_source_is_resolved_when_another_object_has_the_name_of_the_service(
    client: Client, section: str
) -> None:
    service = {"image": "host", "command": "true", "volumes": ["./pg:/pg"], section: ["db"]}
    other = None if section == "networks" else {"file": "compose.yaml"}
    document = {"services": {"db": service}, section: {"db": other}}
    client.write({"compose.yaml": json.dumps(document).encode()})
    await client.shell.run("stack", "deploy", "--detach", "s")
    assert (await client.mounts("db"))["/pg"].startswith("volume s_pg-")


@pytest.mark.parametrize(("user", "owner"), [("1000:100", "1000:100"), ("www-data", "image")])
async def test_new_volume_belongs_to_a_numeric_user(client: Client, user: str, owner: str) -> None:
    service = f"{{image: host, command: 'true', user: '{user}', volumes: ['./data:/data']}}"
    client.write({"compose.yaml": f"services: {{app: {service}}}".encode()})
    await client.shell.run("stack", "deploy", "--detach", "s")
    (mount,) = (await client.task("app"))["ContainerSpec"]["Mounts"]
    assert mount["VolumeOptions"]["Labels"].get(VOLUME_OWNER_LABEL) == owner


async def test_data_on_a_node_is_bound_and_stays_so_from_another_machine(client: Client) -> None:
    client.move("server", is_on_node=True)
    client.write({**DATABASE, "db.conf": b"a"})
    services = {"db": "./pg:/pg ./db.conf:/db.conf:ro", "backup": "./pg:/in:ro"}
    await client.deploy(code=0, **services)
    (node,) = client.shell.backend.snapshot().nodes
    assert await client.mounts("db") == {"/pg": f"bind {client.root}/pg"}
    for service in services:
        assert (await client.task(service))["Placement"]["Constraints"] == [f"node.id=={node}"]

    client.move("laptop")
    client.write({"db.conf": b"a"})
    assert not re.search("^[+~]", await client.deploy(code=0, **services), re.MULTILINE)


@pytest.mark.parametrize("is_removed", [False, True])
async def test_volume_is_kept_when_the_source_gets_content(
    client: Client, *, is_removed: bool
) -> None:
    await client.deploy(db="./pg:/pg")
    before = await client.mounts("db")
    if is_removed:
        await client.bind("db", "/pg")
        await client.shell.run("stack", "rm", "s")
    client.move("server", is_on_node=True)
    client.write(DATABASE)
    assert "not shipped: base/1 may belong to a database" in await client.deploy(db="./pg:/pg")
    assert await client.mounts("db") == before


@pytest.mark.parametrize("first", ["named", "/srv/pg", "./other"])
async def test_target_keeps_its_data_when_the_source_changes(client: Client, first: str) -> None:
    await client.deploy(db=f"{first}:/pg")
    before = (await client.mounts("db"))["/pg"]
    await client.deploy(db="./pg:/pg/", new="./pg:/in:ro")
    assert await client.mounts("db") == {"/pg/": before}
    assert await client.mounts("new") == {"/in": before}


async def test_bound_data_is_found_or_protected_after_stack_rm(client: Client) -> None:
    client.move("server", is_on_node=True)
    client.write(DATABASE)
    await client.deploy(db="./pg:/pg")
    before, path = await client.task("db"), client.root / "pg"
    await client.bind("db", "/pg")

    client.move("laptop")
    message = f"s_db has data in {path} on node"
    assert message in await client.deploy(db="./pg:/moved", code=1)
    assert message in await client.deploy(renamed="./pg:/pg", code=1)
    await client.shell.run("stack", "rm", "s")
    assert message in await client.deploy(db="./pg:/pg", code=1)

    shutil.rmtree(path)
    client.move("server")  # the same path, on another machine
    await client.deploy(db="./pg:/pg")
    after = await client.task("db")
    assert (after["ContainerSpec"], after["Placement"]) == (
        before["ContainerSpec"],
        before["Placement"],
    )


async def test_new_volume_inside_of_a_deployed_mount_is_rejected(client: Client) -> None:
    await client.deploy(web="named:/data")
    output = await client.deploy(web="named:/data ./uploads:/data/uploads", code=1)
    assert "would hide the files of s_named at /data/uploads" in output


async def test_services_share_a_source_and_the_sources_inside_of_it(client: Client) -> None:
    services = {"web": "./a:/in:ro", "app": "./a/:/out ./a-b:/c", "db": "./a/b:/b"}
    await client.deploy(code=0, **services)
    app, inner = await client.mounts("app"), (await client.mounts("db"))["/b"]
    assert await client.mounts("web") == {"/in": app["/out"], "/in/b": inner}
    assert all(it["ReadOnly"] for it in (await client.task("web"))["ContainerSpec"]["Mounts"])
    assert app["/out/b"] == inner
    assert len(set(app.values())) == 3
    assert not re.search("^[+~]", await client.deploy(code=0, **services), re.MULTILINE)

    for target in app:
        await client.bind("app", target)
    await client.shell.run("stack", "rm", "s")
    await client.deploy(code=0, **services)
    assert await client.mounts("app") == app


@pytest.mark.parametrize("is_removed", [False, True])
async def test_source_inside_of_a_deployed_one_hides_none_of_its_files(
    client: Client, *, is_removed: bool
) -> None:
    await client.deploy(app="./a:/out")
    await client.bind("app", "/out")
    if is_removed:
        await client.shell.run("stack", "rm", "s")
    assert "/out/b (s_app) is not ./a/b" in await client.deploy(app="./a:/out", db="./a/b:/b")
    assert list(await client.mounts("app")) == ["/out"]


async def test_directory_is_shipped_without_covering_other_mounts(client: Client) -> None:
    client.write({"c/a": b"a", "c/bin/run": b"#!", "c/none": b"", "c/data/x": b"x", "c/o": b"o"})
    client.write({"other": b"\0"})
    (client.root / "c/bin/run").chmod(0o755)
    (client.root / "c/empty").mkdir()
    (client.root / "c/link").symlink_to("a")
    output = await client.deploy(web="./c:/c:ro named:/c/data ./other:/c/o")
    assert re.findall(r"note: (\S+) .* shipped read-only", output) == ["./other"]
    assert await client.mounts("web") == {
        "/c/data": "volume s_named",
        "/c": "tmpfs",
        "/c/empty": "tmpfs",
    }
    plain = dict.fromkeys(["/c/a", "/c/link", "/c/none", "/c/o"], 0o444)
    assert await client.files("web") == {**plain, "/c/bin/run": 0o555}


async def test_shipped_source_is_updated_only_when_it_changes(client: Client) -> None:
    client.write({"c/a": b"one", "c/none": b"", "f": b"f"})
    mounts = "./c:/c ./f:/f"
    await client.deploy(web=mounts)
    client.move("server", is_on_node=True)
    assert "./f: it does not exist" in await client.deploy(web=mounts, code=1)
    client.write({"c/a": b"one", "c/none": b"", "f": b"f"})
    assert not re.search("^[+~]", await client.deploy(web=mounts), re.MULTILINE)
    client.write({"c/a": b"two"})
    changes = re.findall(r"^[+~] (\w+) +(\w+)", await client.deploy(web=mounts), re.MULTILINE)
    assert changes == [("create", "config"), ("update", "service")]


async def test_config_name_does_not_reveal_the_content(client: Client) -> None:
    client.write({"password": b"1234"})
    names: set[str] = set()
    for _ in range(2):
        names |= set(re.findall(r"s_password-\w+", await client.deploy(web="./password:/p:ro")))
        await client.shell.run("stack", "rm", "s")
    assert len(names) == 2


async def test_other_sources_are_rejected_before_any_change(client: Client) -> None:
    client.write({**DATABASE, "links/a": b"a", "pipes/a": b"a", "key": b"key"})
    (client.root / "links/out").symlink_to("../key")
    (client.root / "disk").symlink_to("missing/disk")
    (client.root / "away").symlink_to("/missing/disk")
    os.mkfifo(client.root / "pipes/pipe")
    causes = {
        "./pg:/pg": "base/1 may belong to a database",
        "./gone:/gone:ro": "it does not exist",
        "./app.conf:/etc/app.conf": "it seems to be a file",
        "./links:/links:ro": "leaves the directory",
        "./pipes:/pipes": "not a regular file",
        "./away:/away": "leaves the project",
        "./disk:/disk": "No such file",
    }
    lines = (await client.deploy(web=" ".join(causes), code=1)).splitlines()
    assert [it in line for it, line in zip(causes.values(), lines, strict=True)] == [True] * 7
    assert await client.shell.run("service", "ls", "-q") == ""
    await client.deploy(web="./pg:/pg:ro")


async def test_pwd_and_home_are_paths_of_the_client(client: Client) -> None:
    client.patch.setenv("PWD", str(client.root))
    client.patch.setenv("HOME", str(client.root.parent))
    output = await client.deploy(web="${PWD}/a:/a ./a:/same ~/b:/b")
    mounts = await client.mounts("web")
    assert mounts["/a"] == mounts["/same"]
    assert "~/b (s_web) is the volume s_b-" in output


@pytest.mark.parametrize(
    ("count", "size_bytes"),
    [(ENTRIES_MAX + 1, 1), (1, CONFIG_BYTES_MAX), (9, DIRECTORY_BYTES_MAX // 8)],
)
def test_large_directory_is_not_read(tmp_path: Path, count: int, size_bytes: int) -> None:
    for number in range(count):
        (tmp_path / str(number)).write_bytes(bytes(size_bytes))
    assert read_source(tmp_path).obstacle


@pytest.mark.parametrize("target", [".", "loop"])
def test_circular_link_is_an_obstacle(tmp_path: Path, target: str) -> None:
    (tmp_path / "loop").symlink_to(target)
    assert read_source(tmp_path).obstacle


@given(st.from_regex(r"[a-z0-9][a-z0-9_-]{0,39}", fullmatch=True), st.text())
def test_any_path_gives_a_valid_name(stack: str, path: str) -> None:
    name = hashed_name(stack, path, b"")
    check_name(name)
    check_file_name(name)


async def test_override_file_is_merged_unless_files_are_given(client: Client) -> None:
    client.write({
        "docker-compose.yml": b"services: {web: {image: one}}",
        "compose.override.yaml": b"services: {web: {image: two}}",
    })  # fmt: skip
    assert "image: two" in await client.shell.run("stack", "config")
    assert "image: one" in await client.shell.run("stack", "config", "-c", "docker-compose.yml")


@pytest.mark.parametrize("mount", ["./new:/data", "./pg:/data", "named:/data"])
async def test_renamed_database_does_not_start_beside_the_old_one(
    client: Client, mount: str
) -> None:
    client.move("server", is_on_node=True)
    client.write(DATABASE)
    await client.deploy(db=mount)
    assert "s_db is no longer in the file" in await client.deploy(database=mount, code=1)
    await client.shell.run("stack", "deploy", "--detach", "--prune", "s")
    await client.deploy(reader="named:/data:ro")


@pytest.mark.parametrize(
    ("mounts", "placement", "is_shared"),
    [
        ("./uploads:/a", "", True),
        ("./logs:/a, named:/b", "", False),
        ("./uploads:/a", "max_replicas_per_node: 1", False),
    ],
)
async def test_replicas_see_the_same_directory(
    client: Client, mounts: str, placement: str, *, is_shared: bool
) -> None:
    deploy = f"{{replicas: 2, placement: {{{placement}}}}}"
    web = f"{{image: host, command: serve, volumes: [{mounts}], deploy: {deploy}}}"
    client.write({"compose.yaml": f"services: {{web: {web}}}\nvolumes: {{named: }}".encode()})
    await client.shell.run("stack", "deploy", "--detach", "s")
    inspected = await client.shell.run("service", "inspect", "s_web")
    assert ("hivewire.shared-volumes" in inspected) is is_shared


@pytest.mark.parametrize(
    ("source", "volume"),
    [("named", "${COMPOSE_PROJECT_NAME}_db"), ("/srv/${COMPOSE_PROJECT_NAME}/db", "unused")],
)
async def test_new_value_of_the_project_name_hides_no_data(
    client: Client, source: str, volume: str
) -> None:
    async def deploy(text: str, code: int = 0) -> str:
        client.write({"compose.yaml": text.encode()})
        return await client.shell.run("stack", "deploy", "--detach", "shop", code=code)

    service = {"image": "host", "command": "true", "volumes": [f"{source}:/data"]}
    text = json.dumps({"services": {"db": service}, "volumes": {"named": {"name": volume}}})
    as_read_by_0_4 = text.replace("${COMPOSE_PROJECT_NAME}", "old")
    await deploy(as_read_by_0_4)

    assert "would hide" in await deploy(text, code=1)
    assert "unchanged" in await deploy(as_read_by_0_4)
    if source == "named":  # the managers protect a bound volume, with their own remedies
        (node,) = client.shell.backend.snapshot().nodes
        binding = VolumeBinding("old_db", "shop_db", 1, node, "n1")
        await client.shell.backend.commit([PutVolumeBinding(binding)])
        for command in printed_commands(await deploy(text, code=1), "To give up the data"):
            await client.shell.run(*command.split())
    await client.shell.run("service", "rm", "shop_db")
    await deploy(text)
    await deploy(text)


@pytest.mark.parametrize("old", ["old", "s-prod"])
async def test_project_name_in_an_env_file_hides_no_data(client: Client, old: str) -> None:
    client.write({".env": f"DATA=/mnt/{old}".encode()})
    await client.deploy(db="${DATA}:/data")
    client.write({".env": b"DATA=/mnt/${COMPOSE_PROJECT_NAME}"})
    assert "would hide" in await client.deploy(db="${DATA}:/data", code=1)


@pytest.mark.parametrize("is_on_node", [False, True])
async def test_project_name_moves_no_relative_mount(client: Client, *, is_on_node: bool) -> None:
    client.move("app", is_on_node=is_on_node)
    client.write(DATABASE if is_on_node else {})
    await client.deploy(db="./pg:/data")
    await client.bind("db", "/data")
    before, moved = await client.mounts("db"), "./pg${COMPOSE_PROJECT_NAME}:/data"
    await client.deploy(db=moved)
    assert await client.mounts("db") == before
    await client.shell.run("stack", "rm", "s")
    assert "has data in" in await client.deploy(db=moved, code=1)


async def test_home_of_another_user_is_rejected(client: Client) -> None:
    assert "expected an absolute path" in await client.deploy(db="~ada/data:/data", code=1)


async def test_empty_writable_file_is_taken_for_state(client: Client) -> None:
    client.write({"acme/acme.json": b""})
    assert "mount its directory" in await client.deploy(web="./acme/acme.json:/acme", code=1)
    await client.deploy(web="./acme/acme.json:/acme:ro", other="./acme:/acme")
    assert (await client.mounts("other"))["/acme"].startswith("volume s_acme-")
