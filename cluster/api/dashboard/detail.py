"""The live tables of one service: load balancer backends, replica health and logs."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from ipaddress import IPv4Network

from cluster.aio.task_group import TaskGroup
from cluster.api.backend.interfaces import StoreLocalAndRemote
from cluster.api.dashboard.collector import ReportCollector
from cluster.api.dashboard.merge import service_tables
from cluster.api.dashboard.overview import POLL_S, REPORT_PATH, ClusterView
from cluster.api.dashboard.reports import Line, ServiceReport
from cluster.api.dashboard.rows import Tables
from cluster.api.dashboard.sampling import report_service
from cluster.api.dashboard.state import task_rows
from cluster.model.ids import NodeId, ServiceId, TaskId
from cluster.state.tasks import NO_TASKS
from dataplane.addressing import GATEWAY_POOL

LOG_LINES_MAX = 300


async def watch_service(
    backend: StoreLocalAndRemote,
    connection_slots: asyncio.Semaphore,
    service: ServiceId,
    send: Callable[[Tables], Awaitable[None]],
) -> None:
    """Send a service's detail tables every `POLL_S` until canceled.

    Args:
        backend: The node that serves the dashboard.
        connection_slots: Limits the connections to other nodes. See `ReportCollector`.
        service: The service to watch.
        send: Receives the tables of `service_tables`, and the table `logs`.
    """
    known = ClusterView(backend)
    logs: dict[str, Line] = {}

    def keep_lines(node: NodeId, report: ServiceReport) -> None:
        nonlocal logs
        tasks = known.snapshot.tasks.by_service.get(service, NO_TASKS)
        new: dict[str, Line] = {}
        for line in report.lines:
            if (task := tasks.get(TaskId(line.task))) and task.node == node:
                # A node repeats lines after a reconnect. Stable keys deduplicate them.
                key = f"{line.task} {line.at}"
                # Clamp future timestamps, which would permanently displace other nodes' lines.
                dated = Line(line.task, min(line.at, backend.now()), line.text)
                new[f"{key} {len(new)}" if key in new else key] = dated
        if new:
            logs = dict(sorted((logs | new).items(), key=lambda item: item[1].at)[-LOG_LINES_MAX:])

    collector = ReportCollector(
        backend,
        connection_slots,
        ServiceReport,
        path=f"{REPORT_PATH}/{service}",
        report_own=partial(report_service, backend, service),
        on_report=keep_lines,
    )
    async with TaskGroup() as group:
        group.create_task(collector.run())
        while True:
            known.refresh()
            snapshot, agent = known.snapshot, backend.agent()
            tasks = snapshot.tasks.by_service.get(service, NO_TASKS).values()
            rows = task_rows(tasks, snapshot.networks, known.unreachable, backend.now())
            pool = GATEWAY_POOL if agent is None else IPv4Network(agent.view().info.gateway_pool)
            tables = service_tables(service, rows, collector.reports, snapshot, pool)
            await send({**tables, "logs": logs})
            await asyncio.sleep(POLL_S)
