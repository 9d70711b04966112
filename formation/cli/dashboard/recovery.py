"""The dashboard's action for a lost machine. It is `formation recover`, but like all actions grants no access to the host."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from formation.api.dashboard import Link, Result
from formation.api.node import GET_STATUS
from formation.apps.engine.progress import Reporter
from formation.apps.recovery.whole import Recovery
from formation.cli.dashboard.channel import Channel
from formation.client.intents import Account
from formation.client.polling import poll
from formation.core.errors import FormationError

# A node that has just taken its cluster over has no API and no quorum for a moment.
START_TIMEOUT_S = 60.0


def recover(account: Account, channel: Channel, confirmed: Sequence[str] | None) -> Result:
    """Ask, and bring everything back. `confirmed` is what the owner has accepted before the node's restart, if that is over."""
    if confirmed is not None:
        for status in poll(partial(account.api.fetch, GET_STATUS), timeout_s=START_TIMEOUT_S):
            if status["state"]["has_quorum"]:
                break
    recovery = Recovery(account, None, may_grant_access=False)
    is_confirmed = confirmed is not None and not recovery.restarts_node and set(recovery.consequences) <= set(confirmed)
    if recovery.has_steps and not is_confirmed:
        channel.confirm("Recover all this?", verb="Recover", plan=list(recovery.describe()), cautions=recovery.warnings)
    if recovery.restarts_node:
        channel.hand_over(recovery.consequences)
    # After a restart, the next worker asks about anything new.
    outcome = recovery.apply(Reporter(channel.report), confirm=lambda _: False)
    for warning in outcome.warnings:
        channel.warn(warning)
    if outcome.shortfalls:
        for shortfall in outcome.shortfalls:
            channel.warn(f"{shortfall.text}\nFix: {shortfall.hint}")
        raise FormationError("not everything is as before", hint="each warning above has its fix")
    text = "Everything is recovered." if recovery.has_steps or confirmed is not None else "There is nothing to recover."
    return {"text": text, "urls": [Link(url=row["url"], remark=row["result"]) for row in outcome.urls]}
