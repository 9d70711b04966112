"""Finds out how an action ends whose worker was lost with a restart of the node.

A change that the nodes carry out has gone on, and is followed again. The other actions are repeated, unless that would undo a
later command.
"""

from __future__ import annotations

from functools import partial

from formation.api.dashboard import Beginning, Result
from formation.api.node import GET_STATUS
from formation.apps.engine.progress import Reporter
from formation.apps.engine.records import get_app, get_workflow
from formation.apps.engine.session import AppSession
from formation.apps.engine.workflows import attach
from formation.cli.dashboard.actions import Actions
from formation.cli.dashboard.channel import Channel
from formation.client.cloud import Cloud
from formation.client.intents import now_ms
from formation.client.polling import poll
from formation.core.app import release_in_use
from formation.core.errors import UnavailableError
from formation.core.model.workload.workflow import change_name

# After a power cut, the other voters may take longer to boot.
QUORUM_TIMEOUT_S = 900.0
# A request must not start anything long after its owner has left.
REPETITION_MS_MAX = 15 * 60_000
_WORKFLOW_KINDS = {"deploy": "release", "rollback": "release", "restore": "restore", "remove": "removal", "open": "clone"}


def resume(cloud: Cloud, channel: Channel, beginning: Beginning) -> Result:
    """Finish the action, or raise what has become of it."""
    action = beginning["action"]
    for status in poll(partial(cloud.api.fetch, GET_STATUS), timeout_s=QUORUM_TIMEOUT_S):
        if status["state"]["has_quorum"]:
            break
    actions = Actions(cloud, channel, action, resumed=beginning)
    if action["kind"] in _WORKFLOW_KINDS:
        return _follow(cloud, channel, beginning, actions)
    is_late = abs(now_ms() - beginning["begun_ms"]) > REPETITION_MS_MAX
    if action["kind"] in ("notify", "target") or is_late or actions.is_overruled():
        raise _interruption()
    return actions.run()


def _follow(cloud: Cloud, channel: Channel, beginning: Beginning, actions: Actions) -> Result:
    kind, name = beginning["action"]["kind"], beginning["subject"]
    session = AppSession(cloud.api, lambda: cloud.signer, name)
    workflow = get_workflow(cloud.api, session.owner, change_name(name))
    if workflow is not None and workflow.workflow_id != beginning["before"] and workflow.kind == _WORKFLOW_KINDS[kind]:
        attach(session, Reporter(channel.report), workflow)
    elif kind != "remove" or get_app(cloud.api, session.owner, name) is not None:
        raise _interruption()
    if kind == "remove":
        return {"text": f"{name} is removed."}
    if kind == "open":
        return {"text": f"{name} is up as a sealed clone.", "app": name}
    # A new app may take several releases, of which the nodes finish only the present one.
    if kind == "deploy" and not actions.is_deployed():
        raise _interruption()
    number = release_in_use(cloud.apps.history(name)).number
    return {"text": f"{name} is {'restored' if kind == 'restore' else 'up'}: release {number}."}


def _interruption() -> UnavailableError:
    return UnavailableError("a restart of the node has interrupted this action", hint="check what is done, and start it again")
