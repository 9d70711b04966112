"""Approves a change of the consensus committee, and waits for it."""

from __future__ import annotations

import base64
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from formation.api.cluster import CHANGE_VOTERS, GET_VOTERS, PLAN_VOTERS, ShownVoters, VoterChange, VoterMotion
from formation.client.intents import Account, build_signed_intent
from formation.core.errors import ConflictError, NotFoundError, UsageError

# An approved change takes about a second; several go through one after another.
_CHANGE_WAIT_S = 60.0
# How long to wait for a new voter that is still connecting or catching up.
_OBSTACLE_WAIT_S = 30.0
_POLL_S = 0.2
_NODE_ID_PREFIX = "12D3KooW"


def change_voters(
    account: Account, request: dict[str, Any], *, on_remark: Callable[[str], None], before: ShownVoters | None = None
) -> tuple[ShownVoters, bool]:
    """Send a request to `POST /v1/voters`, signed by the account if there is one. Return the voters, and whether it is done."""
    before = before or account.api.fetch(GET_VOTERS)
    if "height" not in before:
        # The node runs version 0.1.0.
        voters = account.api.post(CHANGE_VOTERS, body=request)
        return voters, voters["epoch"] != before["epoch"] or voters["decided"] is not None
    plan = account.api.post(PLAN_VOTERS, body=request | {"dry_run": True})
    motions = plan["motions"]
    is_withdrawal = request["action"] == "withdraw"
    if not motions and not is_withdrawal:
        on_remark("Nothing to change: the committee is already so.")
        return _wait(account, account.api.fetch(GET_VOTERS), [])
    for motion in motions:
        on_remark(f"{'Withdrawing' if is_withdrawal else 'Approving'}: {change_text(motion)}")
    intents = _signed(account, request, motions) if plan["can_sign"] else []
    voters = account.api.post(CHANGE_VOTERS, body={"action": "submit", "intents": intents} if intents else request)
    return (voters, True) if is_withdrawal else _wait(account, voters, motions)


def _signed(account: Account, request: Mapping[str, Any], motions: Sequence[VoterMotion]) -> list[str]:
    """Sign the motions, so that they count at the other voters that the account administers; none without an account."""
    from formation.core.event.voters import MOTION_VERB

    try:
        signer = account.signer
    except (NotFoundError, UsageError):
        return []
    network_id = account.network_id
    intents = (build_signed_intent(signer, network_id, verb=MOTION_VERB, body=_checked(request, each)) for each in motions)
    return [base64.b64encode(intent.signed.raw).decode() for intent in intents]


def _checked(request: Mapping[str, Any], shown: VoterMotion) -> bytes:
    """Return a motion's bytes, if they say what was asked for and shown. The signature gives this one node more power."""
    from formation.core.codec import decode
    from formation.core.event.voters import Motion
    from formation.core.ids import node_id_of

    raw = base64.b64decode(shown["motion"])
    motion = decode(raw, Motion, what="motion")
    added, removed = [node_id_of(seat.public_key) for seat in motion.add], sorted(map(node_id_of, motion.remove))
    is_as_shown = (
        added == [seat["node_id"] for seat in shown["add"]]
        and removed == sorted(seat["node_id"] for seat in shown["remove"])
        and motion.is_dismissal == shown["is_dismissal"]
        and (motion.is_withdrawn, motion.is_forced) == (request["action"] == "withdraw", bool(request.get("force")))
    )
    asked = [(added, request.get("add", ())), (removed, request.get("remove", ()))]
    if "nodes" in request:
        asked = [(sorted({*added, *removed}), request["nodes"])]
    if not is_as_shown or not (motion.is_withdrawn or all(_could_name(texts, ids) for ids, texts in asked)):
        raise ConflictError("the node returned a different change than the one requested", hint="run this on another voter")
    return raw


def _could_name(texts: Sequence[str], node_ids: Sequence[str]) -> bool:
    """Whether the arguments account for all these nodes. A name can stand for any one node, an id only for its own."""
    given = [text.partition("=")[2].partition("@")[0] or text for text in texts]
    prefixes = tuple(text for text in given if text.startswith(_NODE_ID_PREFIX))
    return sum(not node_id.startswith(prefixes) for node_id in node_ids) <= len(given) - len(prefixes)


def _wait(account: Account, voters: ShownVoters, motions: Sequence[VoterMotion]) -> tuple[ShownVoters, bool]:
    """Wait while the changes can go through without anybody's help."""
    wanted, epoch, since_s = {motion["change_id"] for motion in motions}, voters["epoch"], time.monotonic()
    while True:
        open_ = [proposal for proposal in voters["proposals"] if proposal["change_id"] in wanted]
        approved = [proposal for proposal in open_ if proposal["agreed_count"] >= proposal["needed_count"]]
        is_moving = voters["decided"] is not None or any(not proposal["waiting"] for proposal in approved)
        limit_s = _CHANGE_WAIT_S if is_moving else _OBSTACLE_WAIT_S if approved else 0
        if time.monotonic() >= since_s + limit_s:
            seated = {seat["node_id"] for seat in voters["seats"]}
            return voters, not open_ and all(_is_made(motion, seated) for motion in motions)
        time.sleep(_POLL_S)
        voters = account.api.fetch(GET_VOTERS)
        if voters["epoch"] != epoch:
            epoch, since_s = voters["epoch"], time.monotonic()


def _is_made(motion: VoterMotion, seated: set[str]) -> bool:
    added = {seat["node_id"] for seat in motion["add"]}
    return added <= seated and seated.isdisjoint({seat["node_id"] for seat in motion["remove"]} - added)


def change_text(change: VoterChange) -> str:
    """Describe a change of the committee."""
    parts = (("add", change["add"]), ("remove and dismiss" if change["is_dismissal"] else "remove", change["remove"]))
    return ", ".join(f"{verb} {seat['name']} ({seat['node_id']})" for verb, seats in parts for seat in seats)
