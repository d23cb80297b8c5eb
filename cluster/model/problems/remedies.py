"""The remedies for the errors of tasks, which the client also shows while it waits (pure)."""

from collections.abc import Mapping

from cluster.model.task import Reason

READ_LOGS = "Read `hivewire service logs {service}` and `hivewire service ps --no-trunc {service}`"
AWAIT_LEADER = "Restore the leader first. `hivewire doctor` then prints the remedy"
"""Replaces a remedy that needs a leader, while there is none."""

REMEDIES: Mapping[str, str] = {
    Reason.IMAGE: (
        "Check the image's name, and that the node can reach its registry. For a private image, "
        "deploy with --with-registry-auth"
    ),
    Reason.DISK_FULL: (
        "Free space or inodes in the node's data root, or raise its quota: see `sudo hivewire "
        "doctor` there. Unused pulled images are already deleted. `sudo hivewire image prune "
        "--all` on that node also deletes the unused images that were loaded or built, for good"
    ),
    Reason.STORAGE: (
        "The task starts by itself once its disk is back. `hivewire doctor` names the disk"
    ),
    Reason.BIND_SOURCE: (
        "Add a constraint for the node that has the data, and the service label "
        "hivewire.node-bound=true. Do not create the path on other nodes, where the service would "
        "start without its data. For new data, use a named volume"
    ),
    Reason.TIME_ZONE_FILE: "Remove this mount, and set TZ instead",
    Reason.PORT: (
        "Stop the program that `sudo ss -lntup` shows on that node, or publish another port"
    ),
    Reason.NO_COMMAND: "Correct the command or entrypoint, or add the program to the image",
    Reason.NOT_EXECUTABLE: "Correct the command or entrypoint, or make the program executable",
    Reason.UNHEALTHY: (
        "If it only needs more time to start, raise healthcheck.start_period. Otherwise, check "
        "healthcheck.test, its output in `hivewire task inspect TASK`, and `hivewire service logs "
        "{service}`"
    ),
    Reason.OUT_OF_MEMORY: (
        "Raise deploy.resources.limits.memory, or run `hivewire service update --limit-memory SIZE "
        "{service}`"
    ),
    Reason.HOST_OUT_OF_MEMORY: (
        "Add memory to the node, or move or limit its largest tasks, which `hivewire stats` shows. "
        "Reservations (deploy.resources.reservations.memory) keep the scheduler from overfilling "
        "a node"
    ),
    Reason.CONSTRAINTS: (
        "Activate a node that meets the constraints, label one with `hivewire node update "
        "--label-add KEY=VALUE NODE`, or change the constraints (deploy.placement)"
    ),
    Reason.RESOURCES: "Lower the reservations (deploy.resources.reservations), or add a node",
    Reason.VOLUME: (
        "Unless the volume's node was removed, bring it back or activate it, and check that it "
        "meets the service's constraints. If it is lost, remove it with `hivewire node rm --force "
        "LOST`. Once it is removed, run `hivewire stack restore STACK <FILE` or "
        "`hivewire volume restore VOLUME --node NODE --from LOST <FILE` with an export, or "
        "`hivewire volume release VOLUME --node LOST` to start with an empty volume. If the data "
        "is only a cache, `hivewire service update --label-add hivewire.node-bound=false "
        "{service}` lets the replica fail over without it"
    ),
    Reason.SECOND_WRITER: (
        "Two servers corrupt the files of a database: add a node for this replica, give it another "
        "volume, or stop the other writer. To share only a host directory with other services, "
        "name it in the label hivewire.shared-paths. If they can share the files, such as uploads, "
        "add "
        '`hivewire.shared-volumes: "true"` to deploy.labels, or run `hivewire service update '
        "--label-add hivewire.shared-volumes=true {service}`. That keeps the replicas with those "
        "files. If they can also lose them, such as logs, `hivewire service update --label-add "
        "hivewire.node-bound=false {service}` lets its replicas share a node, spread and fail over"
    ),
    Reason.UNKNOWN_HEIR: (
        "Run `hivewire volume release VOLUME --node NODE` for each copy that no replica needs, "
        "which deletes no files. To continue with a copy, run one replica with a constraint for "
        "its node, and add the others later"
    ),
    Reason.NO_NODE: (
        "Add or activate a suitable node, or relax the service's constraints and reservations"
    ),
}
"""The remedy for each `Reason` that has its own. It replaces the remedy of the problem's kind."""
NEW_SOURCE_REMEDY = (
    "Use a named volume, or create it on one node and add `deploy: {placement: {constraints: "
    "[node.hostname==NODE]}, labels: [hivewire.node-bound=true]}`"
)
"""The remedy for a bind source that is known to be on no node, so creating it hides no data."""
_DECLARE_ONE_OFF = (
    "If it is a one-off task, add `restart: on-failure` (deploy.restart_policy.condition or, "
    "outside a stack, --restart-condition); it must have no published port, HTTPS hostname or "
    "service_healthy dependent"
)
CLEAN_EXIT_REMEDY = (
    "If it is a server, read `hivewire service logs {service}`, and deploy it with `restart: "
    "always` or run `hivewire service update --restart-condition any {service}`. "
    f"{_DECLARE_ONE_OFF}"
)
"""The remedy for a service that has exited with code 0, but is not declared as a one-off task."""
CLEAN_EXIT_LOOP_REMEDY = (
    "If it is a server (`restart: always`), it needs a long-running command: read `hivewire "
    f"service logs {{service}}`. {_DECLARE_ONE_OFF}. To run it periodically, use a scheduled job"
)
"""The same for a service that is restarted after each such exit."""
NOT_REPLACED_REMEDY = (
    "If it is a server, deploy it with `restart: always` (--restart-condition any). To start it "
    "once, run `hivewire service update --force {service}`"
)
"""The remedy for a replica with the restart condition `none` whose task was stopped or lost."""
NOT_LISTENING_REMEDY = (
    "It keeps running. Check its target port, and that it listens on 0.0.0.0, not on 127.0.0.1. If "
    "it needs longer to start, give it a `healthcheck` with a `start_period` (--health-cmd and "
    "--health-start-period)"
)
"""The remedy for a replica that has not opened a target port while a client waited for it."""
UNHEALTHY_REMEDY = (
    "It keeps running, and counts as healthy again once its check passes. Read `hivewire service "
    "logs {service}`, and let a recovery finish. If healthcheck.test is wrong, deploy a corrected "
    "one. If the task hangs, restart it with `hivewire service update --force {service}`"
)
"""The remedy for a replica that is unhealthy, and that its health check does not stop."""
NOT_READY_REMEDY = (
    "`hivewire service ps --no-trunc {service}` shows each replica's result, and `hivewire task "
    "inspect TASK` its output. If the command is "
    "right, read `hivewire service logs {service}`. Otherwise, correct it in deploy.labels, or run "
    "`hivewire service update --label-add hivewire.ready=COMMAND {service}`, which replaces no task"
)
"""The remedy for a service in which no replica passes the command of `hivewire.ready`."""
RESTART_LOOP_REMEDY = (
    "It keeps restarting, as a server does (`restart: always`). If it is a one-off task that must "
    'not run again, add `restart: "no"` (--restart-condition or deploy.restart_policy.condition: '
    "none)"
)
"""The addition to the remedy for a crash that may be that of an undeclared one-off task."""


def task_remedy(reason: str, service: str, *, is_pending: bool = False) -> str:
    """Return the remedy for a task's error, without a period.

    Args:
        reason: The API's `Status.Reason`. An older or newer daemon may send none, or an unknown
            one, which gets a generic remedy.
        service: The name of the task's service.
        is_pending: Whether the task waits for a node.
    """
    generic = REMEDIES[Reason.NO_NODE] if is_pending else READ_LOGS
    return REMEDIES.get(reason, generic).format(service=service)
