"""`formation cluster invite`, `invitations` and `revoke`: manage the tokens with which machines join."""

from __future__ import annotations

import base64
import contextlib
import re
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated

import typer

from formation.api.cluster import (
    GET_VOTERS,
    LIST_INVITATIONS,
    STORE_OWNER_KEY,
    WRITE_INVITATION,
    InvitationResult,
    ReachableMember,
    ShownInvitation,
)
from formation.api.node import GET_STATUS
from formation.cli.actions.home_address import offer_home_address
from formation.cli.actions.ownership import claim_node
from formation.cli.cluster.audience import audience_of
from formation.cli.cluster.network import group
from formation.cli.framework.command import command
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.core.errors import ConflictError, DeniedError, FormationError, NotFoundError, UnavailableError, UsageError
from formation.core.ids import public_key_of_node
from formation.core.units import format_duration, parse_duration_s

if TYPE_CHECKING:
    from formation.client.keystore import Signer
    from formation.core.model.join_token import JoinToken, Member

_S_PER_DAY = 24 * 3600

COLUMNS: tuple[Column[ShownInvitation], ...] = (
    Column("ID", lambda row: row["id"], whole=True),
    Column("STATUS", lambda row: row["status"]),
    Column("ROLE", lambda row: "voter" if row["is_voter"] else "member"),
    Column("EXPIRES", lambda row: _expiry(row)),
    Column("ISSUER", lambda row: row["issuer_name"]),
    Column("USED BY", lambda row: row["node_name"]),
    Column("ACCOUNT", lambda row: row["account"], wide=True, whole=True),
    Column("DIALLED AT", lambda row: row.get("dial", ""), wide=True, whole=True),
)


@command(
    group,
    "invite",
    examples=(
        "formation cluster invite                       then, on the new machine: formation join TOKEN",
        "formation cluster invite --same-owner          your own machine, which can then manage and recover your apps",
        "formation cluster invite --voter --expires 10m",
        "formation cluster invite --dial vps.example.org   a public server, when this cluster is behind NAT",
        "formation cluster invite | ssh attic formation join -",
    ),
)
def invite(
    cli: Cli,
    voter: Annotated[bool, typer.Option("--voter", help="Invite the machine to become a voter.")] = False,
    expires: Annotated[str, typer.Option("--expires", metavar="DURATION", help="Lifetime, at most 30d.")] = "24h",
    address: Annotated[
        list[str] | None,
        typer.Option("--address", metavar="HOST[:PORT]", help="Another address of this node, such as a forwarded port."),
    ] = None,
    same_owner: Annotated[
        bool, typer.Option("--same-owner", help="The machine is yours: give it your account key when it joins.")
    ] = False,
    dial: Annotated[
        str | None,
        typer.Option("--dial", metavar="HOST[:PORT]", help="The new machine's address: the cluster connects to it."),
    ] = None,
) -> None:
    """Print a token that adds one machine.

    The token works once, until it expires or is revoked. Keep it secret. Run this on a voter, or on any member if your account
    is an admin of a voter.
    """
    from formation.core.crypto.keys import KeyPair
    from formation.core.event.invitation import issue_statement
    from formation.core.manifest import TrustedCommittee
    from formation.core.model.join_token import MEMBER_COUNT_MAX, JoinToken, Member, format_token
    from formation.core.model.peer_address import DEFAULT_PORT, parse_address

    lifetime_s = _lifetime_s(expires)
    # A mistake must not leave an invitation behind.
    for each in address or ():
        parse_address(each, what="--address")
    dialled = "" if dial is None else _dial_address(dial)
    key, signer, network_id = KeyPair.generate(), cli.signer() if same_owner else _signer(cli), cli.account.network_id
    expires_ms = int((time.time() + lifetime_s) * 1000)
    node_id, issued = _post(
        cli,
        {"key": _base64(key.public_key), "expires_ms": expires_ms, "is_voter": voter} | ({"dial": dialled} if dialled else {}),
        signer,
        lambda issuer: issue_statement(
            network_id, invitation=key.public_key, issuer=issuer, expires_ms=expires_ms, is_voter=voter
        ),
    )
    # An older node sends no port and no evidence.
    port = issued.get("port") or DEFAULT_PORT
    extra = [parse_address(each, what="--address", default_port=port) for each in address or ()]
    members = _members([row for row in issued["members"] if not same_owner or row["node_id"] == node_id], node_id, extra)
    token = JoinToken(
        seed=key.seed,
        network_id=network_id,
        expires_ms=expires_ms,
        is_voter=voter,
        account=None if signer is None else signer.account_key,
        network_key=bytes.fromhex(issued["network_key"]) or None,
        is_tls=issued["security"] == "tls",
        trusted=TrustedCommittee(issued["epoch"], bytes.fromhex(issued["committee_hash"])) if issued["epoch"] else None,
        members=(*members[: MEMBER_COUNT_MAX - 1], Member(key.public_key, (dialled,))) if dialled else members,
    )
    if same_owner:
        token = _with_account_key(cli, token)
        # The new machine shares notifications only with nodes that the current key has claimed. A remote node may refuse.
        with contextlib.suppress(DeniedError):
            claim_node(cli)
    audience = audience_of(token, issued.get("evidence", {}), mapping=issued.get("port_mapping"), port=port)
    text = format_token(token)
    shown = {"token": text, "id": issued["id"], "expires_ms": expires_ms, "is_voter": voter, "audience": audience.name}
    cli.out.result(text, shown, (Column("TOKEN", lambda _: text, whole=True),), name="token")
    cli.out.hint(
        f"\nOn the new machine, run: formation join TOKEN\nThe token is secret, works once, and expires in {expires}. "
        f"To revoke it: formation cluster revoke {issued['id']}"
    )
    cli.out.hint(
        "The machine that uses it gets your account key from this node, which must be running."
        if same_owner
        else "That machine cannot manage or recover your apps. If it is your own, invite it with --same-owner instead."
    )
    cli.out.remark(f"\n{audience.text}" if cli.out.is_for_people else audience.text)
    if same_owner and signer is not None:
        offer_home_address(cli, signer.account_id)


def _with_account_key(cli: Cli, token: JoinToken) -> JoinToken:
    """Leave the encrypted account key with the node, and return the token that fetches it."""
    from msgspec.structs import asdict

    from formation.core.crypto.keys import KeyPair
    from formation.core.crypto.owner_key import OwnerKey, seal_owner_key
    from formation.core.model.join_token import OwnerToken

    store, invitation = cli.keystore, KeyPair(token.seed)
    sealed = seal_owner_key(OwnerKey(text=store.text(), is_saved=store.is_saved()), invitation)
    body = {"key": _base64(invitation.public_key), "account_key": _base64(store.public_key()), "sealed": _base64(sealed)}
    try:
        cli.client.post(STORE_OWNER_KEY, body=body)
    except NotFoundError as error:
        raise ConflictError("--same-owner needs version 0.3.0 on this node", hint="upgrade it, and restart it") from error
    return OwnerToken(**asdict(token), account_key=store.public_key())


@command(group, "invitations", examples=("formation cluster invitations", "formation cluster invitations -o json"))
def list_invitations(cli: Cli) -> None:
    """List invitations.

    An invitation stays listed for at least a day after it expires. Tokens are not stored, and cannot be shown again.
    """
    rows = cli.client.fetch(LIST_INVITATIONS)
    cli.out.rows(rows, COLUMNS, name="id", empty="No invitations. Create one with: formation cluster invite")


@command(group, "revoke", examples=("formation cluster revoke 3f9a0c41d2e7",))
def revoke(
    cli: Cli, wanted: Annotated[str, typer.Argument(metavar="ID", help="An invitation's id, id prefix or token.")]
) -> None:
    """Revoke an unused invitation.

    Any voter can revoke any invitation.
    """
    from formation.core.event.invitation import revoke_statement

    row = _find(cli, wanted)
    key = bytes.fromhex(row["key"])
    statement = revoke_statement(cli.account.network_id, invitation=key)
    _post(cli, {"key": _base64(key), "is_revocation": True}, _signer(cli), lambda _: statement)
    cli.out.rows([row | {"status": "revoked"}], COLUMNS, name="id")


def _find(cli: Cli, wanted: str) -> ShownInvitation:
    from formation.core.crypto.keys import KeyPair
    from formation.core.model.join_token import parse_token

    prefix = KeyPair(parse_token(wanted).seed).public_key.hex() if "fmjoin" in wanted else wanted
    found = [row for row in cli.client.fetch(LIST_INVITATIONS) if prefix and row["key"].startswith(prefix)]
    if not found:
        raise NotFoundError(f"no invitation matches {prefix[:12]!r}", hint="formation cluster invitations lists them")
    if len(found) > 1:
        raise ConflictError(f"{len(found)} invitations match {prefix!r}", hint="give more of the id")
    return found[0]


def _post(
    cli: Cli, body: dict[str, object], signer: Signer | None, statement_for: Callable[[str], bytes]
) -> tuple[str, InvitationResult]:
    """Send a request to this node if it votes, or else to each online voter. Return this node's id and the response."""
    node_id, seats = cli.client.fetch(GET_STATUS)["node"]["id"], cli.client.fetch(GET_VOTERS)["seats"]

    def post(voter: str) -> InvitationResult:
        signed = {"account": signer.account_id, "signature": _base64(signer.key.sign(statement_for(voter)))} if signer else {}
        return cli.client.post(WRITE_INVITATION, body=body | signed | {"voter": voter})

    if any(seat["node_id"] == node_id for seat in seats):
        return node_id, post(node_id)
    failure: FormationError | None = None
    for seat in seats:
        if signer is not None and seat["online"]:
            try:
                return node_id, post(seat["node_id"])
            except (DeniedError, UnavailableError) as error:
                failure = error
    names = ", ".join(seat["name"] for seat in seats)
    raise DeniedError(
        "this node is not a voter, and no voter accepted the request from it" + (f": {failure.message}" if failure else ""),
        hint=f"run the command on a voter ({names}), or add your account to its node.admins",
    )


def _signer(cli: Cli) -> Signer | None:
    """Return the user's account. Operators without one, such as members of the group `formation`, invite anonymously."""
    try:
        return cli.signer()
    except NotFoundError:
        return None
    except UsageError as error:
        cli.out.warn(f"continuing without your account: {error.message}")
        return None


def _lifetime_s(text: str) -> float:
    from formation.core.event.invitation import LIFETIME_MAX_MS

    days = re.fullmatch(r"([0-9]{1,4})d", text.strip())
    lifetime_s = int(days[1]) * _S_PER_DAY if days else parse_duration_s(text, what="--expires")
    if not 0 < lifetime_s * 1000 <= LIFETIME_MAX_MS:
        raise UsageError(f"--expires: {text} is out of range", hint="give a duration of up to 30d, such as 10m or 24h")
    return lifetime_s


def _dial_address(text: str) -> str:
    from formation.core.model.peer_address import parse_address

    address = parse_address(text, what="--dial")
    if address.endswith("/p2p-circuit"):
        raise UsageError("--dial: the address goes through a relay", hint="give the machine's own hostname or IP address")
    return address


def _members(rows: list[ReachableMember], node_id: str, extra: list[str]) -> tuple[Member, ...]:
    from formation.core.model.join_token import ADDRESS_COUNT_MAX, MEMBER_COUNT_MAX, Member

    known = {node_id: extra}
    for row in rows:
        known[row["node_id"]] = [*known.get(row["node_id"], ()), *row["addresses"]]
    members = [
        Member(public_key_of_node(each), tuple(dict.fromkeys(addresses))[:ADDRESS_COUNT_MAX])
        for each, addresses in known.items()
        if addresses
    ]
    if not members:
        raise UnavailableError("no address of this node is known", hint="pass one with --address HOST[:PORT]")
    return tuple(members[:MEMBER_COUNT_MAX])


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def _expiry(row: ShownInvitation) -> str:
    left_s = row["expires_ms"] / 1000 - time.time()
    return f"in {format_duration(left_s)}" if row["status"] == "open" and left_s > 0 else ""
