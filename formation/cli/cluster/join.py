"""`formation join`: set up this machine as a member of the cluster that a token invites it to.

The order of the steps keeps both the token and the machine intact after any failure:

1. Check the token and this machine, and have a member check the redemption without writing it.
2. Store the keys, and stage the other files.
3. Redeem the invitation. If the outcome is unknown, the node's key stays, so the same command can be repeated.
4. Store the account key that a same-owner invitation has brought. Put the files in place, the manifest last.
"""

from __future__ import annotations

import sys
import time
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from formation.cli.actions.ownership import stage_claim
from formation.cli.actions.setup import (
    CONFIG_HEADER,
    NODE_KEY_NAME,
    START_HINT,
    DataDir,
    Listen,
    Name,
    Setup,
    chosen_settings,
    exists,
    new_node_settings,
    node_key_of,
    public_ports_remark,
)
from formation.cli.framework.command import command, root
from formation.cli.framework.context import Cli
from formation.core.config import FILE_SIZE_MAX_BYTES, Value, with_settings
from formation.core.errors import ConflictError, DeniedError, NotFoundError, RemoteFault, UnavailableError, UsageError
from formation.core.files.departure import INVITERS_FILE_NAME
from formation.core.files.user_file import read_user_text
from formation.core.ids import account_id_of
from formation.core.units import format_duration

if TYPE_CHECKING:
    from formation.core.crypto.keys import KeyPair
    from formation.core.crypto.owner_key import OwnerKey
    from formation.core.manifest import Manifest
    from formation.core.model.join_token import JoinToken, OwnerToken
    from formation.node.features.cluster.join_client import Welcome
    from formation.node.settings import NodeSettings

_NETWORK_KEY_NAME = "network.key"
_VOTER_HINT = (
    "\nOnce it runs, this node becomes a voter when the voters' operators have approved it (formation voter list).\n"
    "While the cluster has only two voters, this node also approves the third voter that the same inviter invites;\n"
    "from the fourth on, run formation voter approve NAME."
)
_EXAMPLES = (
    "formation join fmjoin1_…                 the token comes from formation cluster invite",
    "formation join                           prompt for the token, which keeps it out of the shell's history",
    "formation join - --witness < token       vote, but run no VMs",
)


@command(root, "join", examples=_EXAMPLES, common=False)
def join(
    cli: Cli,
    words: Annotated[
        list[str] | None, typer.Argument(metavar="[TOKEN]", help="The invitation; - reads stdin. Default: prompt.")
    ] = None,
    name: Name = None,
    listen: Listen = None,
    data_dir: DataDir = None,
    witness: Annotated[bool, typer.Option("--witness", help="Run no VMs on this node.")] = False,
    public_address: Annotated[
        str | None,
        typer.Option("--public-address", metavar="HOST", help="Where ports listen; auto opens them on a public server."),
    ] = None,
    trust_inviter: Annotated[
        bool, typer.Option("--trust-inviter", help="Make the inviting account an admin of this node.")
    ] = False,
) -> None:
    """Join a cluster with an invitation.

    Creates the keys and configuration, and has the cluster admit this machine. Then start its node. If the command fails or is
    interrupted, run it again with the same token.
    """
    from formation.cli.actions.identity import Identity
    from formation.core.model.join_token import OwnerToken, parse_token
    from formation.core.model.peer_address import host_and_port

    cli = replace(cli, may_lack_config=True)
    directory = data_dir.absolute() if data_dir else cli.path("node.data_dir")
    if directory.absolute() == cli.path("node.data_dir").absolute():
        Identity(cli.settings, cli.config_file).check_key()
    token = parse_token(_token_text(cli, words or []))
    needs_key = isinstance(token, OwnerToken) and _lacks_account_key(cli, token)
    trust_inviter |= isinstance(token, OwnerToken)
    chosen = chosen_settings(cli, name=name, listen=listen, data_dir=data_dir)
    chosen |= _invited_settings(cli, token, is_witness=witness, trusts_inviter=trust_inviter)
    chosen |= {"node.public_address": public_address} if public_address else {}
    address = str((new_node_settings(cli) | chosen).get("node.public_address", cli.setting("node.public_address")))
    key = node_key_of(directory)
    existing = _existing_manifest(cli, token, directory, key)
    is_replacing = existing is None and exists(cli.path("node.manifest"))
    if token.dial and not listen and cli.settings["node.listen"].origin == "default":
        chosen |= _listen_settings(cli, token.dial)
    settings = _check_settings(cli, token, chosen)
    network_key = _network_key_path(cli, token, settings, chosen)
    shows_key = exists(directory / NODE_KEY_NAME)
    ask = partial(_ask, token, key, settings, shows_key=shows_key, needs_key=needs_key)
    if token.dial:
        cli.out.remark(f"Waiting for the cluster to connect to {host_and_port(token.dial)}…")
    welcome, setup = ask(is_dry_run=True), Setup(cli)
    try:
        if not needs_key:
            setup.make_account_key()
        setup.store_node_key(directory, key)
        if not needs_key:
            stage_claim(cli, setup, directory, key.node_id)
        if trust_inviter and token.account is not None:
            _stage_inviter(setup, directory / INVITERS_FILE_NAME, token.account)
        _stage_files(cli, setup, token, welcome, chosen, existing=existing, network_key=network_key)
    except BaseException:
        setup.roll_back()
        raise
    try:
        welcome = ask(is_dry_run=False)
        if welcome.owner_key is not None and isinstance(token, OwnerToken):
            _install_account_key(setup, token, welcome.owner_key)
            stage_claim(cli, setup, directory, key.node_id)
        setup.commit()
    except BaseException as error:
        setup.roll_back(keeps_keys=not isinstance(error, DeniedError | ConflictError))
        raise
    setup.report()
    cli.out.remark(f"\nJoined cluster {welcome.manifest.name!r} as {chosen['node.name']!r}.")
    if isinstance(token, OwnerToken):
        cli.out.remark("This machine has the inviter's account, and can manage and recover its apps.")
        cli.out.remark(
            "That account's key can also upgrade Formation here, and so run any code; node.upgraders = [] forbids it."
        )
        if remark := public_ports_remark(address):
            cli.out.remark(remark)
    if is_replacing:
        cli.out.remark("It replaces the cluster that formation init created here, which was never started.")
    if welcome.is_unneeded:
        cli.out.remark("This node was a member already, so the invitation stays unused.")
    if token.is_voter:
        cli.out.hint(f"To make it a voter: formation voter add {chosen['node.name']}" if welcome.is_unneeded else _VOTER_HINT)
    cli.out.hint(START_HINT)


def _token_text(cli: Cli, words: list[str]) -> str:
    """Return the token. A token that was pasted with line breaks may arrive as several arguments."""
    from formation.cli.framework.passphrase import ask_secret, has_terminal
    from formation.core.model.join_token import TEXT_LENGTH_MAX

    if words not in ([], ["-"]):
        return " ".join(words)
    if sys.stdin is not None and not sys.stdin.isatty():
        text = read_user_text(None, size_max_bytes=TEXT_LENGTH_MAX, hint="give only the token") if words else ""
    else:
        text = ask_secret("Token (not shown): ") if cli.may_ask and has_terminal() else ""
    if not text.strip():
        raise UsageError(
            "no token was given", hint="run formation cluster invite on a voter, then formation join TOKEN, or - for stdin"
        )
    return text


def _lacks_account_key(cli: Cli, token: OwnerToken) -> bool:
    """Whether the inviter's key must be fetched. Raises ConflictError if this machine has another one."""
    cli.keystore.check_accepts(token.account_key, token.account_id)
    return not exists(cli.keystore.path)


def _install_account_key(setup: Setup, token: OwnerToken, received: OwnerKey) -> None:
    from formation.client.key_forms import KeyCopy

    copy = KeyCopy.parse(received.text.encode(), where="the inviter's account key")
    if copy.public_key != token.account_key:
        raise RemoteFault("the inviting node sent another account key than the token names", hint="ask for a new token")
    setup.install_account_key(replace(copy, account_id=token.account_id), is_saved=received.is_saved)


def _invited_settings(cli: Cli, token: JoinToken, *, is_witness: bool, trusts_inviter: bool) -> dict[str, object]:

    chosen: dict[str, object] = {}
    if is_witness:
        chosen["node.hypervisor"] = "none"
    if cli.setting("node.security") == ("noise" if token.is_tls else "tls"):
        chosen["node.security"] = "both"
    if trusts_inviter:
        if token.account is None:
            raise UsageError(
                "--trust-inviter: the token was created without an account",
                hint="omit the flag, or create the token as a user who has an account key",
            )
        chosen["node.admins"] = list(dict.fromkeys((*cli.settings["node.admins"].value, account_id_of(token.account))))
    return chosen


def _listen_settings(cli: Cli, dial: str) -> dict[str, object]:
    """Return the setting that makes the node listen where the members dial it, unless the default does."""
    _, protocol, _, _, port = dial.split("/")
    wanted = [f"/ip4/0.0.0.0/tcp/{port}", *([f"/ip6/::/tcp/{port}"] if protocol in ("ip6", "dns6") else [])]
    return {} if set(wanted) <= set(cli.settings["node.listen"].value) else {"node.listen": wanted}


def _existing_manifest(cli: Cli, token: JoinToken, data_dir: Path, key: KeyPair) -> Manifest | None:
    """Return this machine's manifest of the token's cluster, if it has one. Raises ConflictError if it belongs to another."""
    from formation.core.manifest import read_manifest
    from formation.core.model.recovered import STATE_NAME, manifest_in_force

    path, state = manifest_in_force(cli.path("node.manifest"), data_dir), data_dir / STATE_NAME
    existing = read_manifest(path) if exists(path) else None
    if existing is not None and existing.network_id == token.network_id:
        return existing
    if existing is None:
        if exists(state):
            raise ConflictError(
                f"{data_dir} holds the data of a node, but its manifest {path} is missing",
                hint="restore the manifest, or choose another directory with --data-dir",
            )
        return None
    is_alone = [voter.public_key for voter in existing.voters] == [key.public_key]
    if is_alone and existing.predecessor is None and not exists(state):
        # `formation init` made this cluster, and its only node has never run, so it has no data and no other members.
        return None
    raise ConflictError(
        f"this machine already belongs to cluster {existing.name!r}, and the token is for another cluster; nothing was changed",
        hint=f"leave first with formation cluster leave{' --force' if is_alone else ''}, or set up a second node with --config "
        "and --data-dir; if the token is for a successor of this cluster, run formation cluster recover instead",
    )


def _check_settings(cli: Cli, token: JoinToken, chosen: dict[str, object]) -> NodeSettings:
    """Return the node's settings, or raise UsageError if it would not start."""
    from formation.node.features.cluster.join_client import check_listen
    from formation.node.observability.logs import set_up_logs
    from formation.node.settings import node_settings

    set_up_logs(level="error", form="auto", is_for_good=False)
    settings = node_settings(cli.settings | {name: Value(value, "flag") for name, value in chosen.items()})
    check_listen(settings.listen)
    return settings


def _network_key_path(cli: Cli, token: JoinToken, settings: NodeSettings, chosen: dict[str, object]) -> Path | None:
    """Return where to write the token's network key, if anywhere. Raises UsageError if this machine has another."""
    from formation.node.identity import read_network_key

    path = settings.network_key or cli.config_file.absolute().with_name(_NETWORK_KEY_NAME)
    if token.network_key is None:
        if settings.network_key is not None:
            raise UsageError(
                "this machine has a private network key, but the token's cluster uses none",
                hint=f"remove node.network_key from {cli.config_file}",
            )
        return None
    if settings.network_key is None:
        chosen["node.network_key"] = str(path)
    if not exists(path):
        return path
    if read_network_key(path) != token.network_key:
        raise UsageError(
            f"the private network key in {path} is not that of the token's cluster",
            hint="move that file away; formation join then writes the right key",
        )
    return None


def _ask(
    token: JoinToken, key: KeyPair, settings: NodeSettings, *, shows_key: bool, needs_key: bool, is_dry_run: bool
) -> Welcome:
    import trio

    from formation.node.features.cluster.join_client import request_join

    request = partial(request_join, token, node_key=key, name=settings.name, listen=settings.listen)
    try:
        return trio.run(partial(request, is_dry_run=is_dry_run, shows_key=shows_key, needs_key=needs_key))
    except (NotFoundError, UnavailableError) as error:
        # The cluster forgets expired invitations, and their addresses go stale. Otherwise its clock decides, not this one.
        age_s = time.time() - token.expires_ms / 1000
        if is_dry_run and age_s > 0:
            raise DeniedError(
                f"the invitation expired {format_duration(age_s)} ago", hint="ask for a new token: formation cluster invite"
            ) from error
        raise
    except BaseExceptionGroup as group:
        if group.subgroup(KeyboardInterrupt):
            raise KeyboardInterrupt from None
        raise


def _stage_inviter(setup: Setup, path: Path, account_key: bytes) -> None:
    """Note the account, so that `formation cluster leave` can take its rights back."""
    hint = "remove the file, and check that you still trust the accounts in node.admins"
    noted = read_user_text(path, size_max_bytes=FILE_SIZE_MAX_BYTES, hint=hint) if exists(path) else ""
    setup.stage("inviter", path, "".join(f"{each}\n" for each in sorted({*noted.split(), account_id_of(account_key)})))


def _stage_files(
    cli: Cli,
    setup: Setup,
    token: JoinToken,
    welcome: Welcome,
    chosen: dict[str, object],
    *,
    existing: Manifest | None,
    network_key: Path | None,
) -> None:
    from formation.core.manifest import Hints, Manifest
    from formation.core.model.peer_address import format_peer_addresses

    if network_key is not None and token.network_key is not None:
        setup.stage("network key", network_key, f"/key/swarm/psk/1.0.0/\n/base16/\n{token.network_key.hex()}\n")
    path = cli.config_file
    text = read_user_text(path, size_max_bytes=FILE_SIZE_MAX_BYTES, hint="") if exists(path) else CONFIG_HEADER
    changes = new_node_settings(cli) | chosen | {"node.bootstrap": format_peer_addresses(welcome.bootstrap)}
    setup.stage("configuration", path, with_settings(text, changes, where=str(path)))
    fetched, path = welcome.manifest, cli.path("node.manifest")
    detail = f"{fetched.name}, id {fetched.network_id.hex()[:16]}…"
    if existing is not None:
        setup.record("kept", "network", path, detail)
        return
    addresses = {voter.public_key: known for voter in fetched.voters if (known := welcome.bootstrap.get(voter.node_id))}
    manifest = Manifest(fetched.genesis, fetched.signatures, hints=Hints(addresses, token.trusted))
    setup.stage("network", path, manifest.to_toml(), detail)
