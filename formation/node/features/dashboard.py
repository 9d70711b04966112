"""The web dashboard, and the overview that it shares with `formation top`."""

from __future__ import annotations

from functools import partial

import trio

from formation.node.api.listeners import listen_for_browsers
from formation.node.api.overview import OverviewApi
from formation.node.dashboard.server import Dashboard
from formation.node.feature import Feature
from formation.node.queries.local import LocalNode
from formation.supervision import Service, Task, TaskStatus
from formation.vmm.service.use import Uses


def dashboard_feature(local: LocalNode, dashboard: Dashboard, overview: OverviewApi, uses: Uses) -> Feature:
    """Declare the feature."""
    return Feature(
        name="dashboard",
        tasks=[Task("usage graphs", partial(overview.history.run, local, uses))],
        host_tasks=[Service("dashboard", partial(_serve, dashboard))],
        routes=[*overview.routes(), *dashboard.routes()],
    )


async def _serve(dashboard: Dashboard, *, task_status: TaskStatus[None]) -> None:
    """Hold the listener, which opens when the first link is requested."""
    try:
        async with trio.open_nursery() as nursery:
            dashboard.listen_with(partial(listen_for_browsers, nursery))
            task_status.started(None)
            await trio.sleep_forever()
    finally:
        dashboard.listen_with(None)
