"""Operators who use the Engine API of random managers, and who expect requests to fail."""

from __future__ import annotations

import asyncio
import base64
import itertools
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from random import Random
from typing import Any, NamedTuple

import aiohttp

from cluster.client.json_object import JsonObject, decode
from cluster.model.stack.compose_defaults import COMPOSE, DEFAULTS_LABEL
from cluster.model.stack.purpose import PURPOSE_LABEL, Purpose
from tests.simulation.simulator.machine import Machine
from tests.simulation.simulator.specs import service_spec
from tests.simulation.simulator.world import World

WEB_PORT, DB_PORT = 8080, 5432
VOLUME = "rows"
ROWS_FILE = f"docker/volumes/{VOLUME}/_data/rows"
REQUEST_TIMEOUT_S = 40.0
MANAGERS_MIN = 3
START_TIMES_S = (0, 0, 25, 40)
"""The longest one exceeds the time for which a node waits for a task's port."""
STOP_TIMES_S = (0, 0, 50)
SECRET = b"a password that is easy to find"
_ONE_RUN = {"ReplicatedJob": {"MaxConcurrent": 1, "TotalCompletions": 1}}
_MOUNTS = [{"Type": "volume", "Source": VOLUME, "Target": "/data"}]


class _Key(NamedTuple):
    path: str
    field: str
    flag: str = ""
    """The parameter of `/swarm/update` that rotates the key, unless it has a route for that."""


_KEYS = {
    "worker token": _Key("/swarm", "JoinTokens.Worker", "rotateWorkerToken"),
    "manager token": _Key("/swarm", "JoinTokens.Manager", "rotateManagerToken"),
    "unlock key": _Key("/swarm/unlockkey", "UnlockKey", "rotateManagerUnlockKey"),
    "backup key": _Key("/hivewire/backup/key", "Key"),
}


class RequestError(Exception):
    """A request failed, and may or may not have had its effect."""


class Pace(NamedTuple):
    """How long a server takes to listen, and for how long it ignores its stop signal."""

    start_s: int = 0
    stop_s: int = 0

    def __str__(self) -> str:
        return f"starts in {self.start_s} s, stops in {self.stop_s} s"

    def container(self, version: int) -> dict[str, Any]:
        """Return the fields of the server's `ContainerSpec`."""
        fields: dict[str, Any] = {"Env": [f"VERSION={version}"]}
        script = f"sleep {self.start_s}; sleep infinity"
        if self.stop_s:
            script = f"trap '' TERM; {script}"
            fields["StopGracePeriod"] = self.stop_s * 10**9
        if self != QUICK:
            fields["Command"] = ["sh", "-c", script]
        return fields


QUICK = Pace()


def web_spec(
    replicas: int = 3, version: int = 0, order: str = "start-first", pace: Pace = QUICK
) -> dict[str, object]:
    spec = service_spec("web", replicas, port=WEB_PORT, network="app", **pace.container(version))
    return spec | {"UpdateConfig": {"Parallelism": 2, "Order": order, "FailureAction": "continue"}}


def db_spec(version: int = 0, pace: Pace = QUICK) -> dict[str, object]:
    spec = service_spec(
        "db", port=DB_PORT, network="app", Mounts=_MOUNTS, **pace.container(version)
    )
    return spec | {"UpdateConfig": {"Parallelism": 1, "FailureAction": "continue"}}


def job_spec(
    duration_s: int = 5, name: str = "cron", schedule: str = "* * * * *"
) -> dict[str, object]:
    spec = service_spec(name, Command=["sleep", str(duration_s)])
    return spec | {"Mode": _ONE_RUN, "Labels": {"hivewire.schedule": schedule}}


def secret_reference(secret_id: str, name: str) -> dict[str, object]:
    file = {"Name": "password", "UID": "0", "GID": "0", "Mode": 0o400}
    return {"SecretID": secret_id, "SecretName": name, "File": file}


def seed_spec(secret_id: str) -> dict[str, object]:
    """Return a Compose service that completes at once. Nothing else uses the secret."""
    secret = secret_reference(secret_id, "password")
    container = {"Image": "host", "Command": ["true"], "Secrets": [secret]}
    task = {"ContainerSpec": container, "RestartPolicy": {"Condition": "on-failure"}}
    labels = {DEFAULTS_LABEL: COMPOSE, PURPOSE_LABEL: Purpose.ONE_OFF.value}
    return service_spec("seed") | {"TaskTemplate": task, "Labels": labels}


class Workloads:
    """Changes the cluster at random, and checks that no acknowledged write is lost."""

    def __init__(self, world: World, machines: Sequence[Machine]) -> None:
        self.operation_began = asyncio.Event()
        self._world = world
        self._machines = machines
        self._rng = Random(f"{world.seed} workloads")
        self._numbers = itertools.count(1)
        self._ledger: dict[str, bool] = {}
        """Whether each config must exist. A config whose last request failed is missing here."""
        self._replaced_keys: set[str] = set()
        actions: list[Callable[[], Awaitable[None]]] = [
            self.update_web,
            self.update_db,
            self.update_job,
            self.deploy_and_remove,
            self.drain,
            self.move_volume,
            self.change_role,
            self.rotate_ca,
            self.rotate_key,
            self.change_autolock,
            self.run_job_twice,
            self.update_twice,
            self.migrate_db,
            self.move_any_copy,
            # Without its service, the volume may be removed.
            self._rng.choice((self.remove_volume, self.recreate_db)),
        ]
        self._actions = self._rng.sample(actions, self._rng.randint(3, len(actions)))
        world.timeline.note_drawn("operations", self._actions)

    async def deploy(self) -> None:
        await self.call("POST", "/networks/create", {"Name": "app", "Driver": "overlay"})
        secret = {"Name": "password", "Data": base64.b64encode(SECRET).decode()}
        seed = seed_spec((await self.call("POST", "/secrets/create", secret)).text("ID"))
        for spec in (web_spec(), db_spec(), seed, job_spec(), job_spec(5, "extra-job", "manual")):
            await self.call("POST", "/services/create", spec)

    async def operate(self, until: float) -> None:
        while self._world.loop.now < until:
            self.operation_began.set()
            with suppress(RequestError):
                await self._rng.choice(self._actions)()
            await asyncio.sleep(self._rng.uniform(0, 25))

    async def keep_ledger(self, until: float) -> None:
        while self._world.loop.now < until:
            await asyncio.sleep(self._rng.expovariate(1 / 4))
            with suppress(RequestError):
                await self.check_ledger()
                await self._write_entry()
                await self.check_ledger()

    async def check_ledger(self) -> None:
        listed = {it.text("Spec.Name") for it in (await self.call("GET", "/configs")).items()}
        wrong = [name for name, exists in self._ledger.items() if exists != (name in listed)]
        assert not wrong, f"acknowledged writes were lost: {wrong}"

    async def update_web(self) -> None:
        replicas, order = self._rng.randint(2, 5), self._rng.choice(("start-first", "stop-first"))
        pace = self._draw_pace()
        self._world.note(f"update web: {replicas} replicas, {order}, {pace}")
        await self.update("/services/web", web_spec(replicas, self._rng.randrange(3), order, pace))

    async def update_db(self) -> None:
        """Update it up to three times, possibly before the previous task serves."""
        pace = self._draw_pace()
        for _ in range(self._rng.choice((1, 1, 3))):
            self._world.note(f"update db: {pace}")
            await self.update("/services/db", db_spec(next(self._numbers), pace))
            await asyncio.sleep(self._rng.uniform(0, pace.start_s))

    def _draw_pace(self) -> Pace:
        return Pace(self._rng.choice(START_TIMES_S), self._rng.choice(STOP_TIMES_S))

    async def update_job(self) -> None:
        duration_s = self._rng.choice((1, 20, 70))
        self._world.note(f"update cron: runs for {duration_s} s")
        await self.update("/services/cron", job_spec(duration_s))

    async def deploy_and_remove(self) -> None:
        name = f"extra{next(self._numbers)}"
        network = self._rng.choice((name, "app"))
        self._world.note(f"deploy {name} on the network {network}")
        options = {"encrypted": ""} if self._rng.random() < 0.5 else {}
        overlay = {"Name": name, "Driver": "overlay", "Options": options}
        await self.call("POST", "/networks/create", overlay)
        secret = await self.call("POST", "/secrets/create", {"Name": name, "Data": "eA=="})
        secrets = [secret_reference(secret.text("ID"), name)]
        spec = service_spec(name, 2, network=network, Secrets=secrets)
        updates = {"UpdateConfig": {"Parallelism": 2, "FailureAction": "continue"}}
        await self.call("POST", "/services/create", spec | updates)
        await asyncio.sleep(self._rng.expovariate(1 / 3))
        self._world.note(f"rotate the secret of {name}")
        data = {"Name": name, "Data": base64.b64encode(SECRET).decode()}
        with suppress(RequestError):
            await self.call("POST", f"/hivewire/secrets/{name}/replace", data)
        await asyncio.sleep(self._rng.expovariate(1 / 10))
        self._world.note(f"remove {name}")
        await self.call("DELETE", f"/services/{name}")
        await self.call("DELETE", f"/networks/{name}")

    async def drain(self) -> None:
        machine = self._rng.choice(self._machines)
        for availability in ("drain", "active"):
            self._world.note(f"set {machine} to {availability}")
            await self.update(f"/nodes/{machine}", {"Availability": availability})
            await asyncio.sleep(self._rng.expovariate(1 / 10))

    async def move_volume(self) -> None:
        for source in self._machines:
            if any(it.name.startswith("db.") for it in source.runtime.running()):
                await self.move_from(source)
                return

    async def move_any_copy(self) -> None:
        """Start two moves at once, possibly of a stale copy."""
        holders = [it for it in self._machines if (it.config.data_root / ROWS_FILE).exists()]
        await _count_successes(*map(self.move_from, self._rng.choices(holders, k=2)))

    async def remove_volume(self) -> None:
        self._world.note("try to remove the volume from every node")
        path = f"/volumes/{VOLUME}"
        await _count_successes(*(self.call("DELETE", path, machine=it) for it in self._machines))

    async def recreate_db(self) -> None:
        self._world.note("remove db, and create it again")
        with suppress(RequestError):
            await self.call("DELETE", "/services/db")
        await self.call("POST", "/services/create", db_spec())

    async def migrate_db(self) -> None:
        name = f"db-job{next(self._numbers)}"
        self._world.note(f"run {name} on the volume")
        spec = service_spec(name, Command=["sleep", "2"], Mounts=_MOUNTS)
        job = spec | {"Mode": _ONE_RUN, "Labels": {"hivewire.job-of": "db"}}
        await self.call("POST", "/services/create", job)

    async def run_job_twice(self) -> None:
        self._world.note("start extra-job twice at once")
        path = "/hivewire/services/extra-job/run"
        await _count_successes(self.call("POST", path), self.call("POST", path))

    async def update_twice(self) -> None:
        """Secrets and configs have another version check than the remaining objects."""
        for path in ("/secrets/password", "/nodes/m1"):
            found = await self.call("GET", path)
            target = f"{path}/update?version={found.number('Version.Index')}"
            labels = [{"n": str(next(self._numbers))} for _ in range(2)]
            specs = [found.fields("Spec") | {"Labels": it} for it in labels]
            successes = await _count_successes(*(self.call("POST", target, it) for it in specs))
            assert successes <= 1, f"two updates of the same version of {path} were acknowledged"

    async def change_role(self) -> None:
        nodes = (await self.call("GET", "/nodes")).items()
        roles = {it.text("Description.Hostname"): it.text("Spec.Role") for it in nodes}
        managers = [name for name, role in roles.items() if role == "manager"]
        role = "worker" if len(managers) > MANAGERS_MIN else "manager"
        name = self._rng.choice([it for it in roles if roles[it] != role])
        self._world.note(f"make {name} a {role}")
        await self.update(f"/nodes/{name}", {"Role": role})

    async def rotate_ca(self) -> None:
        self._world.note("rotate the CA and a join token")
        changes: dict[str, object] = {"CAConfig": {"ForceRotate": next(self._numbers)}}
        await self.update("/swarm", changes, "&rotateWorkerToken=true")

    async def rotate_key(self) -> None:
        name = self._rng.choice(list(_KEYS))
        self._world.note(f"rotate the {name}")
        previous = await self._read_key(name)
        if flag := _KEYS[name].flag:
            await self.update("/swarm", {}, f"&{flag}=true")
        else:
            await self.call("POST", f"{_KEYS[name].path}/rotate")
        self._replaced_keys.add(previous)
        await self._read_key(name)

    async def change_autolock(self) -> None:
        is_enabled = self._rng.random() < 0.7
        self._world.note(f"turn autolock {'on, with a new key' if is_enabled else 'off'}")
        changes: dict[str, object] = {"EncryptionConfig": {"AutoLockManagers": is_enabled}}
        await self.update("/swarm", changes, "&rotateManagerUnlockKey=true" if is_enabled else "")

    async def check_keys(self) -> None:
        for name in _KEYS:
            await self._read_key(name)

    async def _read_key(self, name: str) -> str:
        replaced = self._replaced_keys - {""}  # without autolock, the unlock key is empty
        get = partial(self.call, "GET", machine=self._choose_manager())
        await get("/swarm")  # catches up, because the backup key is shown even without a quorum
        key = (await get(_KEYS[name].path)).text(_KEYS[name].field)
        assert key not in replaced, f"an acknowledged rotation of the {name} was lost"
        return key

    async def move_from(self, source: Machine) -> None:
        target = self._rng.choice([it for it in self._machines if it is not source])
        self._world.note(f"move the volume from {source} to {target}")
        if self.recreate_db not in self._actions:
            with suppress(RequestError):  # as the error about a stale copy advises
                await self.call("DELETE", f"/volumes/{VOLUME}", machine=target)
        query = f"volume={VOLUME}&from={source}&to={target}"
        result = await self.call("POST", f"/hivewire/volume-moves?{query}")
        self._world.note(f"result of the move: {result.text('Error') or 'done'}")

    def _choose_manager(self) -> Machine:
        return self._rng.choice([it for it in self._machines if it.is_manager] or self._machines)

    async def _write_entry(self) -> None:
        existing = [name for name, exists in self._ledger.items() if exists]
        if len(existing) > 5:
            del self._ledger[name := self._rng.choice(existing)]
            await self.call("DELETE", f"/configs/{name}")
            self._ledger[name] = False
        else:
            name = f"entry{next(self._numbers)}"
            await self.call("POST", "/configs/create", {"Name": name, "Data": "eA=="})
            self._ledger[name] = True

    async def update(self, path: str, changes: dict[str, object], query: str = "") -> None:
        found = await self.call("GET", path)
        target = f"{path}/update?version={found.number('Version.Index')}{query}"
        await self.call("POST", target, found.fields("Spec") | changes)

    async def call(
        self, method: str, path: str, body: object = None, *, machine: Machine | None = None
    ) -> JsonObject:
        """Return the response, or the last line of a stream."""
        machine = machine or self._choose_manager()
        connector = aiohttp.UnixConnector(str(machine.config.api_socket))
        try:
            async with (
                asyncio.timeout(REQUEST_TIMEOUT_S),
                aiohttp.ClientSession(connector=connector) as session,
                session.request(method, f"http://daemon{path}", json=body) as response,
            ):
                content = (await response.read()).strip().rpartition(b"\n")[2]
        except (aiohttp.ClientError, OSError) as error:
            self._world.note(
                f"{method} {path} on {machine}: {type(error).__name__}", level=logging.INFO
            )
            raise RequestError from error
        result = decode(content or b"null")
        outcome = f"{method} {path} on {machine}: {response.status} {result.text('message')}"
        self._world.note(outcome, level=logging.INFO)
        if response.status == HTTPStatus.INTERNAL_SERVER_ERROR:
            # Docker uses this status for a conflict too.
            assert "update out of sequence" in outcome or "No space left" in outcome, outcome
        if path.startswith("/configs"):  # a command that is applied twice conflicts with itself
            assert response.status not in (HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT), outcome
        if not response.ok:
            raise RequestError(outcome)
        return result


async def _count_successes(*requests: Awaitable[object]) -> int:
    async def succeeds(request: Awaitable[object]) -> bool:
        try:
            await request
        except RequestError:
            return False
        return True

    return sum(await asyncio.gather(*map(succeeds, requests)))
