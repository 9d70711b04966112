"""The HTTP API, which serves the routes of all other features on the unix socket and on TCP."""

from __future__ import annotations

from functools import partial

from formation.core.clock import NS_PER_S
from formation.core.crypto.keys import KeyPair
from formation.net.config.external_peers import Devices
from formation.node.feature import Feature
from formation.node.features.api.listeners import serve_on_socket, serve_on_tcp
from formation.node.http.auth import RemoteAuth
from formation.node.http.caller import Application, LocalAuth
from formation.node.http.token import api_token
from formation.node.queries.local import LocalNode
from formation.supervision import Service, TaskStatus


def api_feature(local: LocalNode, key: KeyPair, api: Application, devices: Devices) -> Feature:
    """Declare the feature."""
    host_tasks = [Service("API socket", partial(serve_on_socket, local.settings, LocalAuth(api)))]
    if local.settings.api_tcp:
        host_tasks.append(Service("remote API", partial(serve_remote_api, local, key, api, devices)))
    return Feature(
        name="api",
        host_tasks=host_tasks,
    )


async def serve_remote_api(
    local: LocalNode, key: KeyPair, api: Application, devices: Devices, *, task_status: TaskStatus[str]
) -> None:
    """Serve signed requests on TCP. Raises `HostError` or `UsageError` if the address, certificate or token is unusable."""
    settings = local.settings
    authenticated = RemoteAuth(
        api,
        node_id=local.node_id,
        token=api_token(settings.data_dir),
        operators=settings.operators,
        admins=settings.admins,
        users=settings.users,
        key_of=lambda account_id: local.state.replica.state.accounts.key_in_force(account_id),
        now_s=lambda: local.clock.now_ns() // NS_PER_S,
        checked=local.state.checked,
        is_invited=lambda account_id: devices.invited(account_id) is not None,
    )
    await serve_on_tcp(local, key, authenticated, task_status=task_status)
