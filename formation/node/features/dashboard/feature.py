"""The web dashboard, and the overview that it shares with `formation top`."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import trio

from formation.core.crypto.keys import KeyPair
from formation.node.feature import Feature
from formation.node.features.dashboard.links import LinksApi
from formation.node.features.dashboard.overview import OverviewApi
from formation.node.features.dashboard.pairing import Listeners
from formation.node.features.dashboard.server import Dashboard
from formation.node.features.dashboard.serving import listen_for_browsers, serve_paired_devices
from formation.node.http.certificate import own_certificate
from formation.node.owner.settings import OwnerSettings
from formation.node.queries.local import LocalNode
from formation.supervision import Service, Task, TaskStatus
from formation.vmm.service.use import Uses

CERTIFICATE_FILE_NAME = "dashboard.pem"


def dashboard_feature(
    local: LocalNode,
    key: KeyPair,
    owners: OwnerSettings,
    dashboard: Dashboard,
    overview: OverviewApi,
    uses: Uses,
    certificate_for: Callable[[str], str | None],
) -> Feature:
    """Declare the feature."""
    # It names no address, because a browser would warn again each time that the certificate changed.
    self_signed = partial(own_certificate, local.settings.data_dir, key, (), file_name=CERTIFICATE_FILE_NAME)
    listeners = Listeners(dashboard.sessions, owners, own_certificate=self_signed, certificate_for=certificate_for)
    return Feature(
        name="dashboard",
        tasks=[Task("usage graphs", partial(overview.history.run, local, uses))],
        host_tasks=[
            Service("dashboard", partial(_serve, dashboard)),
            Service("dashboard feeds", dashboard.feeds.run),
            Service("dashboard actions", dashboard.tasks.run),
            Service("dashboard for paired devices", partial(listeners.run, partial(serve_paired_devices, dashboard))),
        ],
        routes=[*overview.routes(), *LinksApi(dashboard, listeners).routes()],
        problems=[listeners.problems],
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
