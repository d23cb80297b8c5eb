"""The kinds of problems that the cluster state shows for services, jobs and guests (pure)."""

from cluster.model.faults import STORAGE_FAULTS
from cluster.model.problems.kind import ERROR, WARNING, Cause, Kind
from cluster.model.problems.nodes import LOST_NODE
from cluster.model.problems.remedies import (
    CLEAN_EXIT_LOOP_REMEDY,
    CLEAN_EXIT_REMEDY,
    NOT_READY_REMEDY,
    READ_LOGS,
    REMEDIES,
)
from cluster.model.task import Reason

KEPT_FILE = "shipped-file-conflict"
"""The kind of problem for which a deployment fails after its services have started."""
FULL_DISK = Cause(
    ("low-resources",), reasons=(Reason.DISK_FULL, Reason.NO_NODE), own_reasons=(Reason.DISK_FULL,)
)
BROKEN_STORAGE = Cause(
    tuple(sorted(STORAGE_FAULTS)),
    reasons=(Reason.NONE, Reason.EXITED, Reason.UNHEALTHY, Reason.STORAGE),
    is_by_service=True,
)
"""A replica's own remedy, such as a longer start period, would treat a symptom."""
_HELD_STACK = Cause(("restore-waiting", "restore-failed"), is_by_service=True)
_RESTORE_NODE = "Restore the node, or remove it"
_ACME = (
    "Point {hostname} at the cluster in DNS and open port 443, or remove it from the service. For "
    "DNS validation, read the hook's output in the leader's log. `hivewire service update "
    "{service}` retries at once"
)

SERVICE_KINDS = (
    Kind(
        "guest-lost",
        ERROR,
        "is lost, because its node does not respond",
        _RESTORE_NODE,
        causes=(LOST_NODE,),
    ),
    Kind(
        "guest-disconnected",
        WARNING,
        "is disconnected",
        "Start the guest and attach it again, or remove it with `hivewire network detach {guest}`",
    ),
    Kind("replica-lost", ERROR, "has lost {replica}: {error}", _RESTORE_NODE, causes=(LOST_NODE,)),
    Kind(
        "replica-failed",
        ERROR,
        "is missing {replica}, which has failed: {error}",
        READ_LOGS,
        causes=(BROKEN_STORAGE,),
    ),
    Kind(
        "replica-restarted",
        WARNING,
        "has just restarted {replica}: {error}",
        READ_LOGS,
        causes=(BROKEN_STORAGE,),
    ),
    Kind(
        "replica-unhealthy",
        ERROR,
        "has a failing health check in {replica}: {error}",
        READ_LOGS,
        causes=(BROKEN_STORAGE,),
    ),
    Kind(
        "server-completed",
        ERROR,
        "is a server, but {replica} has exited with status 0 and is not restarted",
        CLEAN_EXIT_REMEDY,
    ),
    Kind(
        "server-exits",
        ERROR,
        "is a server, but {replica} has exited with status 0 and is restarted",
        CLEAN_EXIT_LOOP_REMEDY,
    ),
    Kind(
        "purpose-unknown",
        WARNING,
        (
            "may be down: {replica} has exited with status 0, and release 0.5 did not record "
            "whether it is a server"
        ),
        (
            "Deploy its stack again, with `restart: always` for a server, or `restart: on-failure` "
            "for a one-off task. The latter runs nothing"
        ),
    ),
    Kind(
        "service-down",
        ERROR,
        "has no replica that serves: {error}",
        READ_LOGS,
        causes=(BROKEN_STORAGE,),
    ),
    Kind(
        "no-ready-replica",
        ERROR,
        "refuses connections, because all replicas fail hivewire.ready, such as {replica}: {error}",
        NOT_READY_REMEDY,
        causes=(BROKEN_STORAGE,),
        fails_requests=True,
    ),
    Kind(
        "replica-slow",
        WARNING,
        (
            "is still waiting for {replica} to pull its image, start, listen or become healthy: "
            "{error}"
        ),
        READ_LOGS,
        causes=(BROKEN_STORAGE,),
    ),
    Kind(
        "replica-stuck",
        ERROR,
        "cannot start {replica}: {error}",
        "Fix that error. `sudo hivewire doctor` on the task's node may show its cause",
        causes=(FULL_DISK, BROKEN_STORAGE),
    ),
    Kind(
        "image-unavailable",
        ERROR,
        "cannot get the image for {replica}: {error}",
        REMEDIES[Reason.IMAGE],
        causes=(FULL_DISK,),
    ),
    Kind(
        "unschedulable",
        ERROR,
        "cannot schedule {replica}: {error}",
        REMEDIES[Reason.NO_NODE],
        causes=(_HELD_STACK, LOST_NODE, FULL_DISK),
    ),
    Kind(
        "volume-unavailable",
        ERROR,
        "cannot schedule {replica} with its volume: {error}",
        REMEDIES[Reason.VOLUME],
        causes=(_HELD_STACK, LOST_NODE),
    ),
    Kind(
        "restore-waiting",
        ERROR,
        "stays stopped, because its restore waits for node {node}, which is down",
        (
            "Start that node. If it is lost, power off its host, and run `hivewire node rm --force "
            "{node_id}` and `hivewire stack restore {stack} <FILE`"
        ),
    ),
    Kind(
        "restore-failed",
        ERROR,
        "stays stopped, because its restore cannot replace the data: {error}",
        "Fix that error, and the restore goes on. Or run `hivewire stack restore {stack} <FILE`",
    ),
    Kind(
        "volume-not-mounted",
        WARNING,
        "does not mount its earlier data: that of {replica} in {volume} on {node}",
        (
            "To keep it, mount it at another path, in the stack's file or with `hivewire service "
            "update --mount-add type={type},src={volume},dst=PATH {service}`. If you have a copy, "
            "or to give up that data, run `hivewire volume release --node {node_id} {volume}`"
        ),
    ),
    Kind(
        KEPT_FILE,
        WARNING,
        "has changed {path}, so {replica} lacks the project's change to that file",
        (
            "To keep the service's version, run `hivewire cp {copy} FILE` with the project's file, "
            "and deploy. To replace it, run `hivewire cp FILE {copy}` and `hivewire service update "
            "--force {service}`. If the task does not run, delete the file from its volume instead"
        ),
    ),
    Kind(
        "volume-diverged",
        ERROR,
        "may lack data: before the recovery, {replica} wrote to {volume} on {node}",
        (
            "To continue with that copy, run `hivewire service scale {service}=0`, `hivewire "
            "volume export {volume} --from {node_id} >FILE` and `hivewire volume restore {current} "
            "--node {current_node_id} <FILE`, which keeps the current data under another name, and "
            "scale the service up again. For a host directory, copy the files. Then, or to keep "
            "the current data, run `hivewire volume release --node {node_id} {volume}`"
        ),
    ),
    Kind(
        "replicas-missing",
        WARNING,
        "has no task for {count} of its replicas",
        (
            "Check `hivewire service ps {service}`, then run `hivewire service update --force "
            "{service}`"
        ),
    ),
    Kind(
        "job-failed",
        ERROR,
        "has failed in its last run: {error}",
        "Read `hivewire job logs {service}`, fix the cause, and run `hivewire job run {service}`",
        causes=(BROKEN_STORAGE,),
    ),
    Kind(
        "job-stuck",
        ERROR,
        "has a run that makes no progress and blocks later runs: {error}",
        (
            "Check `hivewire service ps --no-trunc {service}`. Activate or restore the node that "
            "the run needs, or remove that node if it is gone for good"
        ),
        causes=(LOST_NODE, FULL_DISK, BROKEN_STORAGE),
    ),
    Kind(
        "job-overdue",
        WARNING,
        "has skipped a run, because the previous one has not ended",
        "Read `hivewire job logs {service}`. If the run hangs, use `hivewire job stop {service}`",
        # The run may have ended without a report, and its log cannot be read.
        causes=(Cause((*LOST_NODE.names, "daemon-stopped")),),
    ),
    Kind(
        "update-paused",
        ERROR,
        "has an update or rollback that failed and is paused",
        (
            "Find the cause in `hivewire service ps --no-trunc {service}`, then update it again or "
            "run `hivewire service rollback {service}`"
        ),
    ),
    Kind("rolled-back", WARNING, "is being rolled back, or just was", READ_LOGS),
    Kind(
        "hostname-not-served",
        ERROR,
        "is not served at a hostname: {error}",
        "Correct the service's hivewire.https labels or its secrets",
        fails_requests=True,
    ),
    Kind(
        "certificate-failed",
        ERROR,
        "has no certificate for {hostname}: {error}",
        _ACME,
        fails_requests=True,
    ),
    Kind(
        "certificate-renewal-failed",
        WARNING,
        "cannot renew the certificate of {hostname}: {error}",
        _ACME,
    ),
    Kind(
        "acme-dns-hook-missing",
        WARNING,
        "needs DNS validation, which fails while the leader is one of {managers}",
        "Set acme-dns-hook in the configuration file of {managers}, and restart the daemon",
    ),
    Kind(
        "certificate-expired",
        ERROR,
        "has an expired certificate for {hostname}: {error}",
        _ACME,
        fails_requests=True,
    ),
)
