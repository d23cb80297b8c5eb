"""The limits and timers of tasks and deployments."""

from cluster.agent import state_file
from cluster.agent.tasks import draining, local_restart, ready_watch
from cluster.api.swarm import rebalance as rebalance_route
from cluster.client.compose import dependencies
from cluster.client.stack import lock
from cluster.client.terminal import progress
from cluster.control import jobs, liveness, reaper, rebalance, rollout, slot_history
from cluster.formats.engine_api import service_spec, traefik
from cluster.model import cluster, generic_resources, labels, task, thresholds
from cluster.model.stack import compose_defaults
from cluster.node.manager import runner
from cluster.runtime import cgroups, device_mounts
from cluster.runtime.shim import zygote
from docs.generate.limit_rows import Sections, duration

_COMPOSE_START = f"{duration(compose_defaults.START_PERIOD_S)} with Compose's defaults."

SECTIONS: Sections = {
    "Task replacement": [
        (
            "Replacement delay",
            duration(cluster.REPLACEMENT_DELAY_S),
            (
                "Shorter in a local cluster. `--replacement-delay` sets up to "
                f"{duration(labels.REPLACEMENT_DELAY_S_MAX)}."
            ),
        ),
        (
            "Time within which nodes count as failing together",
            duration(liveness.OUTAGE_WINDOW_S + cluster.HEARTBEAT_PERIOD_S),
        ),
        (
            "Hold after such an outage",
            duration(liveness.HOLD_S),
            "Or the replacement delay, if that is longer.",
        ),
        ("Loss of quorum that causes the hold", duration(runner.QUORUM_LOSS_S)),
        ("Time until the tasks of a Down node are orphaned", duration(reaper.ORPHANED_AFTER_S)),
        (
            "Failures after which a replica avoids a node",
            f"{slot_history.FAILURES_MAX} in {duration(slot_history.FAILURES_WINDOW_S)}",
            "Or one rejection.",
        ),
        (
            "Wait for a manager before a restart in place",
            duration(local_restart.MANAGER_TIMEOUT_S),
            f"{duration(local_restart.MANAGER_TIMEOUT_AFTER_BOOT_S)} after a reboot.",
        ),
        (
            "Downtime of a daemon after which exited tasks wait for a manager",
            duration(state_file.DOWNTIME_S_MAX),
        ),
        ("Highest `max_attempts` that a node applies by itself", task.ATTEMPTS_RECORDED_MAX),
    ],
    "Updates and drains": [
        ("Time for a new task to find a node", duration(rollout.UNPLACED_MAX_S)),
        (
            "Time for a new task to start",
            duration(rollout.START_MAX_S),
            "Plus its `start_period`, and the time for a stop.",
        ),
        (
            "Time for a started or healthy task to listen",
            duration(rollout.LISTEN_MAX_S),
            _COMPOSE_START,
        ),
        ("Wait of an update for a bound replica's node", duration(rollout.START_MAX_S)),
        ("Wait for load balancers to remove a stopping task", duration(draining.DRAIN_TIMEOUT_S)),
        (
            "Stop delay",
            duration(labels.DEFAULT_STOP_DELAY_S),
            f"{duration(traefik.TRAEFIK_STOP_DELAY_S)} behind Traefik.",
        ),
        ("Drain timeout", duration(labels.ServiceSettings().drain_timeout_s)),
        ("Moves of one `service rebalance`", rebalance.MOVES_MAX),
        (
            "Time for these moves",
            duration(rebalance_route.TIMEOUT_S_MIN),
            "Or the drain timeout, if that is longer.",
        ),
        ("Timeout of a readiness command", duration(ready_watch.TIMEOUT_S)),
    ],
    "Deployments and jobs": [
        ("Time for which a command watches new tasks", duration(progress.MONITOR_S)),
        (
            "Wait for a node, a disk, or the restart of a server",
            duration(thresholds.CHANGE_TIMEOUT_S),
        ),
        ("Failures of one replica that fail a command", thresholds.FAILURES_MAX),
        (
            "Wait for a crashing or unhealthy service, once the others have started",
            duration(thresholds.DEPENDENCY_WAIT_S),
            "None if `stack deploy` waits for no other.",
        ),
        (
            "Wait for a new replica to listen on a target port",
            duration(thresholds.OPENING_TIMEOUT_S + thresholds.DEPENDENCY_WAIT_S),
            f"Less if it has opened only another port. At least {_COMPOSE_START}",
        ),
        ("Wait for a ready replica", duration(thresholds.READY_WAIT_S)),
        ("Wait for the lock of a stack", duration(lock.WAIT_MAX_S)),
        ("Wait until the lock of a dead client expires", duration(lock.EXPIRY_S)),
        ("Default restarts of a job without a schedule", service_spec.JOB_RESTARTS_MAX),
        (
            "Default restarts of a migration with a restart policy",
            dependencies.JOB_RESTARTS_DEFAULT,
        ),
        ("Delay at which `missed_fires: skip` omits a run", duration(jobs.LATE_S)),
        (
            "Due times that a job remembers",
            jobs.DUE_TIMES_MAX,
            "A clock that is set back further repeats runs.",
        ),
    ],
    "Container defaults": [
        (
            "Open files",
            zygote.FILES_OPEN,
            "A soft limit. The hard limit is the daemon's, and also caps this one.",
        ),
        (
            "Processes and threads",
            f"{cgroups.DEFAULT_PIDS_MIN:,} to {cgroups.DEFAULT_PIDS_MAX:,}",
            (
                "A quarter of `kernel.pid_max` or `kernel.threads-max`, whichever is lower. All "
                f"tasks together may use {cgroups.TASKS_PIDS_RATIO:.0%} of that limit."
            ),
        ),
        (
            "Least `start_period` with Compose's defaults",
            duration(compose_defaults.START_PERIOD_S),
        ),
        ("Devices from one directory", device_mounts.DIRECTORY_DEVICES_MAX),
        (
            "Generic resources of a node",
            f"{generic_resources.KINDS_MAX} kinds, {generic_resources.NAMES_MAX} named units",
        ),
        (
            "Restart delay of a standalone container",
            f"{duration(local_restart.BACKOFF_FIRST_S)} to {duration(local_restart.BACKOFF_S_MAX)}",
            f"It doubles, and is reset by a run of {duration(local_restart.STABLE_AFTER_S)}.",
        ),
    ],
}
