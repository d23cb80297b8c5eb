"""The sequence of `hivewire stack deploy`.

1. **Load** the Compose files, and translate them into Engine API requests (`loading`).
2. **Observe** the cluster, the registries and the project's files (`observer`).
3. **Decide** the image and the storage of each service, without I/O (`decision`).
4. **Try** the resulting steps on a manager's copy of the cluster state (`plan`).
5. **Build** and upload images, and repeat steps 2 to 4 with their digests (`images.build`).
6. **Perform** the steps in stages, and wait for the services (`stages`, `progress`).
7. **Record** the result as a release (`releases.recording`).
8. **Wait** until a second node has each uploaded image (`images.build.wait_for_copies`).
9. **Print** the release and the addresses of its services (`addresses`).

Except in a dry run, steps 2 to 9 hold the stack's lock (`lock`). The last request deletes it.

Invariant: no service, network, secret or config is changed unless every step has passed the trial.

Source: `docs/design/deployments.md`.
"""

from contextlib import nullcontext
from dataclasses import replace

from cluster.client.compose.project import Project
from cluster.client.compose.stack import Stack
from cluster.client.connection.api import Client
from cluster.client.errors import CliError
from cluster.client.stack.addresses import address_lines
from cluster.client.stack.decision import decide
from cluster.client.stack.images.build import StackBuild, images_to_keep, wait_for_copies
from cluster.client.stack.images.selection import BuiltImages
from cluster.client.stack.inputs import DeployOptions, Inputs
from cluster.client.stack.loading import load_stack
from cluster.client.stack.lock import UNKNOWN_START, locked, read_start
from cluster.client.stack.observations import Observations
from cluster.client.stack.observer import observe
from cluster.client.stack.plan import Plan, try_decision
from cluster.client.stack.progress import wait_until_up
from cluster.client.stack.releases.checkout import confirm_commit, read_commit
from cluster.client.stack.releases.history import History
from cluster.client.stack.releases.recording import (
    Record,
    check_history,
    check_variables,
    recording,
)
from cluster.client.stack.report import StackMessages, compose_errors
from cluster.client.stack.storage.changed_copies import check_copies, check_shipped
from cluster.client.stack.storage.external_volumes import record_external
from cluster.client.terminal.output import echo


def deploy_stack(client: Client, options: DeployOptions) -> None:
    """Make a stack match its Compose files, or only print the changes in a dry run.

    Raises:
        CliError: If the stack is rejected, a build fails, or a service fails to start.
        SystemExit: On Ctrl-C.
    """
    # The Raft index is read first, so that a slow command cannot undo one that started after it.
    start = UNKNOWN_START if options.is_dry_run else read_start(client)
    project, stack = load_stack(options)
    commit = "" if options.is_dry_run else read_commit(project.directory)
    messages = StackMessages(quiet=options.quiet)
    lock = nullcontext(client) if options.is_dry_run else locked(client, stack.name, start)
    # `daemon` is `client`, except that its requests fail once the lock is lost.
    with lock as daemon, compose_errors():
        _check_has_services(stack, options)
        builds, built = _prepare_builds(daemon, project, stack, options)
        inputs = Inputs(project, stack, options, built, commit)

        observed = observe(daemon, inputs)
        plan = _decide_and_try(daemon, inputs, observed, messages)
        history = History(daemon, stack.name)
        check_variables(history, stack)
        check_history(history, plan, start)
        if options.is_dry_run:
            _print_dry_run(plan, builds)
            return

        if builds:
            digests = builds.run(quiet=options.quiet)
            commit = confirm_commit(project.directory, commit)
            inputs = replace(inputs, built=replace(built, digests=digests), commit=commit)
            # A build takes minutes, so the cluster may have changed too.
            observed = observe(daemon, inputs, earlier=observed)
            plan = _decide_and_try(daemon, inputs, observed, messages)
            history = History(daemon, stack.name)

        plan.check_has_effect()
        record_external(daemon, stack.name, stack.external_volumes)
        with recording(history, plan, inputs, start) as record:
            _perform(plan, history, options)
        if not options.is_detached:
            wait_for_copies(daemon, stack.name, quiet=options.quiet)
            check_shipped(daemon, stack.name, {str(it["Name"]) for it in stack.services})
        if not options.quiet:
            _print_summary(daemon, stack.name, record, options)
        plan.print_kept_images()


def _check_has_services(stack: Stack, options: DeployOptions) -> None:
    if not stack.services and not options.is_pruned:
        raise CliError(
            "nothing to deploy: the Compose file has no services, or all of them belong to "
            "inactive profiles. To activate a profile, use --profile"
        )


def _prepare_builds(
    daemon: Client, project: Project, stack: Stack, options: DeployOptions
) -> tuple[StackBuild | None, BuiltImages]:
    """Check the builds that will run, if any, and name the images that no registry provides."""
    if options.build is False:
        return None, BuiltImages(frozenset(images_to_keep(daemon, stack)))
    if not stack.builds:
        return None, BuiltImages()
    is_requested = options.build is True
    builds = StackBuild(daemon, stack, project, options.builder, may_replace_pulled=is_requested)
    return builds, BuiltImages(frozenset(it.image for it in stack.builds))


def _decide_and_try(
    daemon: Client, inputs: Inputs, observed: Observations, messages: StackMessages
) -> Plan:
    """Return the steps of the deployment, after a manager has accepted all of them.

    A completed one-off task is *frozen*: it gets neither a newer image nor a new volume, because
    either would run it again. Only the trial shows whether the file's own changes run it anyway.
    It then needs both, so it is thawed, and the stack is decided and tried once more.
    """
    frozen = observed.completions.with_fixed_image()
    while True:
        decision = decide(inputs, observed, frozen)
        messages.print_new(decision.stack)
        check_copies(daemon, decision.stack, observed.services, observed.tasks, observed.configs)
        plan = try_decision(daemon, decision, observed, inputs.options)
        if frozen.isdisjoint(plan.restarted):
            return plan
        frozen -= plan.restarted


def _print_dry_run(plan: Plan, builds: StackBuild | None) -> None:
    if builds is None:  # only a build shows whether its services change
        plan.check_has_effect()
    build_lines = builds.lines() if builds else []
    echo("\n".join([*build_lines, *plan.lines(is_built=builds is None)]))
    plan.report.print_warnings(is_dry_run=True)
    plan.print_kept_images()


def _print_summary(daemon: Client, stack: str, record: Record, options: DeployOptions) -> None:
    verb = "Submitted" if options.is_detached else "Deployed"
    release = f"release {record.number} of {stack}" if record.number else stack
    commit = f" (commit {record.commit})" if record.commit else ""
    echo(f"{verb} {release}{commit}")
    try:
        for line in address_lines(daemon, record.services, options.host_addresses):
            echo(line)
    except CliError as error:  # the deployment has succeeded nonetheless
        echo(f"warning: failed to list the addresses: {error.message}", err=True)


def _perform(plan: Plan, history: History, options: DeployOptions) -> None:
    """Print and perform the steps, and wait for the services unless the command is detached."""
    if not options.quiet:
        echo("\n".join(plan.lines()))
    plan.perform(history.past, quiet=options.quiet)
    if not options.is_detached:
        wait_until_up(
            plan.daemon,
            history.stack,
            history.past,
            quiet=options.quiet,
            is_unchanged=not plan.has_changes(),
            shown=plan.shown,
        )
