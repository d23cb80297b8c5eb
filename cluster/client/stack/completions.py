"""Keeps a deployment from repeating a one-off task that has completed (pure).

Invariant: a service that may be such a task becomes a server only if its file says
`restart: always`.

Source: `docs/design/deployments.md`.
"""

from collections.abc import Mapping

from cluster.client.compose.dependencies import awaited_jobs
from cluster.client.compose.fields import Json
from cluster.client.compose.service import PullPolicy, pull_policy
from cluster.client.compose.stack import Stack
from cluster.client.stack.images.requests import is_needed
from cluster.client.terminal.service_status import is_job, status_of
from cluster.formats.engine_api.json_object import JsonObject
from cluster.formats.engine_api.spec_fields import purpose_of_spec
from cluster.model.problems import CLEAN_EXIT_REMEDY
from cluster.model.stack.purpose import FINAL_CONDITIONS, Purpose

_POLICY = "TaskTemplate.RestartPolicy"
_CONDITION = f"{_POLICY}.Condition"
_UNDECLARED = "it has exited with status 0, but is not declared as a one-off task"


class Completions:
    """The services of a Compose file whose deployed tasks have exited with status 0 for good.

    Awaited jobs are omitted. They are migrations, which must run for each new image.

    Attributes:
        one_off_tasks: The names of the one-off tasks whose replicas have all completed.
    """

    def __init__(self, stack: Stack, existing: Mapping[str, JsonObject]) -> None:
        """Find the completed services of a stack.

        Args:
            stack: The desired stack.
            existing: Its deployed services with their field `Progress`, by name.
        """
        self._stack = stack
        self._existing = existing
        self._desired = {str(it["Name"]): JsonObject(it) for it in stack.services}
        self._exited: set[str] = set()
        """The services, other than jobs, with at least one such task."""
        self.one_off_tasks: set[str] = set()
        names = self._desired.keys() & existing.keys()
        for name in names - awaited_jobs(stack.dependencies).keys():
            self._add(name, existing[name])

    def _add(self, name: str, service: JsonObject) -> None:
        status = status_of(service)
        is_final = is_job(service) or service.text(f"Spec.{_CONDITION}") in FINAL_CONDITIONS
        states = set(status.slots.values())
        if not (is_final and status.desired and "complete" in states):
            return
        if not is_job(service):
            self._exited.add(name)
        if states == {"complete"} and purpose_of_spec(self._desired[name]) is Purpose.ONE_OFF:
            self.one_off_tasks.add(name)

    def with_fixed_image(self) -> frozenset[str]:
        """Return the completed one-off tasks that do not follow their tags."""
        return frozenset(it for it in self.one_off_tasks if not self.follows_image(it))

    def follows_image(self, name: str) -> bool:
        """Return whether a service, if it is a one-off task, runs for each new image.

        One that a service of its tag depends on is a migration, and needs that service's version.
        """
        stack = self._stack
        if name in awaited_jobs(stack.dependencies) or is_needed(stack, name):
            return True
        return pull_policy(stack.definitions["service"][name]) is PullPolicy.ALWAYS

    def compared(self, desired: Json) -> Json:
        """Return a spec as the managers compare it with its tasks, to decide on a replacement.

        They ignore the restart policy of a completed replica (`cluster.control.slots.is_outdated`).
        """
        name = str(desired["Name"])
        if name not in self.one_off_tasks & self._exited:
            return desired
        policy = self._existing[name].get(f"Spec.{_POLICY}")
        task = JsonObject(desired).fields("TaskTemplate") | {"RestartPolicy": policy}
        return {**desired, "TaskTemplate": task}

    def refusal(self, name: str) -> str:
        """Return why a service must not be deployed as its file has it, or an empty string."""
        if not self._is_stopped_server(name):
            return ""
        condition = self._desired[name].text(_CONDITION)
        was_server = purpose_of_spec(self._existing[name].at("Spec")) is Purpose.SERVER
        # Without a condition, as after a new `deploy` section, a seed would run again and again.
        if condition == "any" or (condition and was_server):
            return ""
        return self.outage(name)

    def outage(self, name: str) -> str:
        """Return the cause and remedy if a server has exited, or else an empty string."""
        if not self._is_stopped_server(name):
            return ""
        return f"{_UNDECLARED}. {CLEAN_EXIT_REMEDY.format(service=name)}"

    def _is_stopped_server(self, name: str) -> bool:
        return name in self._exited and purpose_of_spec(self._desired[name]) is Purpose.SERVER
