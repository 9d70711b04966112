"""`formation init`: create the configuration, keys and manifest that `formation node` needs."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from formation.cli.actions.ownership import stage_claim
from formation.cli.actions.setup import (
    CONFIG_HEADER,
    START_HINT,
    DataDir,
    Listen,
    Name,
    Setup,
    chosen_settings,
    describe_manifest,
    exists,
    new_node_settings,
    node_key_of,
)
from formation.cli.framework.command import command, root
from formation.cli.framework.context import Cli
from formation.cli.framework.key_warnings import print_key_warning
from formation.core.config import DETECTED_ADDRESSES
from formation.core.errors import ConflictError, FormationError, UsageError
from formation.core.files.user_file import read_user_text
from formation.core.ids import account_id_of, check_label

if TYPE_CHECKING:
    from formation.core.crypto.keys import KeyPair
    from formation.core.manifest import Manifest

_LOOPBACK = "127.0.0.1"
# A host with many bridges would fill the manifest with addresses that no peer can reach.
_INTERFACE_COUNT_MAX = 4

EXAMPLES = (
    "formation init                                  create a single-node cluster",
    "formation init --manifest friends.toml          follow the cluster that the file describes",
    "formation init --name attic --network home      name the node and the cluster",
    "formation init --key words.txt                  use the account key that formation key backup saved",
)


@command(root, "init", examples=EXAMPLES, common=False)
def init(
    cli: Cli,
    manifest: Annotated[
        Path | None, typer.Option("--manifest", metavar="FILE", help="Join this cluster instead of creating one.")
    ] = None,
    name: Name = None,
    network: Annotated[str | None, typer.Option("--network", metavar="NAME", help="The new cluster's name.")] = None,
    listen: Listen = None,
    data_dir: DataDir = None,
    bootstrap: Annotated[
        list[str] | None,
        typer.Option("--bootstrap", metavar="MULTIADDR/p2p/NODE_ID", help="A member to connect to, if the founders moved."),
    ] = None,
    account_key: Annotated[
        Path | None,
        typer.Option("--key", metavar="FILE", help="Use this account key: saved words, a key file, or - for stdin."),
    ] = None,
    witness: Annotated[bool, typer.Option("--witness", help="Run no VMs on this node.")] = False,
) -> None:
    """Set up this machine.

    Creates the configuration, account key, node key and cluster manifest. Existing files are kept. To add this machine to a
    cluster with an invitation, use `formation join` instead.
    """
    from formation.cli.actions.identity import Identity
    from formation.client.keystore import read_key_copy
    from formation.core.model.peer_address import parse_peer_addresses

    cli = replace(cli, may_lack_config=True)
    if manifest is not None and network is not None:
        raise UsageError("--manifest and --network exclude each other", hint="the manifest already names its cluster")
    chosen = chosen_settings(cli, name=name, listen=listen, data_dir=data_dir)
    if witness:
        chosen["node.hypervisor"] = "none"
    if parse_peer_addresses(bootstrap or (), what="--bootstrap"):
        chosen["node.bootstrap"] = bootstrap
    network = check_label(network or "home", what="--network")
    path, directory = cli.path("node.manifest"), data_dir.absolute() if data_dir else cli.path("node.data_dir")
    existing, joined = _manifests(path, manifest)
    saved = None if account_key is None else read_key_copy(account_key)
    if saved is not None and saved.warning:
        cli.out.warn(saved.warning)
    if saved is not None and existing is None and joined is None:
        # A new cluster knows of no rotation, so a key can sign there only for the account that derives from it.
        saved = replace(saved, account_id=account_id_of(saved.public_key))
    if directory.absolute() == cli.path("node.data_dir").absolute():
        Identity(cli.settings, cli.config_file).check_key()
    key, setup = node_key_of(directory), Setup(cli)
    try:
        _stage_config(setup, cli.config_file, chosen, added=new_node_settings(cli, is_founder=joined is None))
        if saved is None:
            setup.make_account_key()
        else:
            setup.install_account_key(saved, is_saved=True)
        setup.store_node_key(directory, key)
        stage_claim(cli, setup, directory, key.node_id)
        if existing is None:
            wanted = joined or _found(cli, chosen, manifest, network, key)
            setup.stage("network", path, wanted.to_toml(), describe_manifest(wanted))
        else:
            setup.record("kept", "network", path, describe_manifest(existing))
    except BaseException:
        setup.roll_back()
        raise
    setup.commit()
    setup.report()
    print_key_warning(cli)
    cli.out.hint(START_HINT)
    if existing is None and joined is None:
        cli.out.hint("      formation cluster invite --same-owner      (prints a token that adds another machine of yours)")


def _manifests(path: Path, given: Path | None) -> tuple[Manifest | None, Manifest | None]:
    from formation.core.manifest import read_manifest

    existing = read_manifest(path) if exists(path) else None
    joined = None
    if given is not None:
        try:
            joined = read_manifest(given)
        except UsageError as error:
            if not _is_single_draft(given):
                hint = "get the signed manifest from a cluster member; drafts are only for formation demo"
                raise UsageError(error.message, hint=error.hint if "cluster sign" in error.hint else hint) from error
    if existing is not None and given is not None and (joined is None or joined.network_id != existing.network_id):
        raise ConflictError(
            f"this machine already belongs to cluster {existing.name!r} ({path})",
            hint="run formation cluster leave first; add --force if that cluster is gone",
        )
    return existing, joined


def _stage_config(setup: Setup, path: Path, chosen: dict[str, object], *, added: dict[str, object]) -> None:
    from formation.core.config import FILE_SIZE_MAX_BYTES, load_file, with_settings

    if not exists(path):
        setup.stage("configuration", path, with_settings(CONFIG_HEADER, chosen | added, where=str(path)))
        return
    had = load_file(path)
    changed = [key for key, value in chosen.items() if key in had and had[key] != value]
    if changed:
        raise ConflictError(f"{path} sets a different {changed[0]}", hint=f"edit {path}, or omit the flag")
    missing = [key for key in chosen if key not in had and key != "node.name"]
    if missing:
        raise ConflictError(f"{path} exists but does not set {missing[0]}", hint=f"add it to {path}, or omit the flag")
    # A file that is read-only or has an unusual layout is managed by other means.
    if added and os.access(path, os.W_OK) and os.access(path.resolve().parent, os.W_OK):
        with suppress(UsageError):
            text = read_user_text(path, size_max_bytes=FILE_SIZE_MAX_BYTES, hint="")
            setup.stage("configuration", path, with_settings(text, added, where=str(path)))
            return
    setup.record("kept", "configuration", path)


def _found(cli: Cli, chosen: dict[str, object], given: Path | None, network: str, key: KeyPair) -> Manifest:
    from formation.core.manifest import found_network, read_draft

    name, addresses = str(chosen["node.name"]), _addresses(cli, chosen)
    if given is not None:
        draft = read_draft(given)
        network, (name, addresses) = draft.name, (draft.voters[0][0], list(draft.voters[0][1]))
    founded_ms = int(time.time() * 1000)
    return found_network(network, voters=[(name, key, addresses)], founded_ms=founded_ms, signs_addresses=False)


def _addresses(cli: Cli, chosen: dict[str, object]) -> list[str]:
    """Return the addresses that peers dial: the listen addresses, with wildcards replaced."""
    from formation.core.linux.host_addresses import host_addresses
    from formation.core.model.peer_address import host_multiaddr

    listen = chosen.get("node.listen") or cli.settings["node.listen"].value
    assert isinstance(listen, list)
    detected = (each.host for each in host_addresses() if each.interface.version == 4)
    known = dict.fromkeys((cli.setting("node.public_address"), *detected))
    hosts = [host for host in known if not host.startswith("127.") and host not in ("localhost", *DETECTED_ADDRESSES)]
    addresses = (
        str(address).replace("/ip4/0.0.0.0/", f"{host_multiaddr(host)}/").replace("/ip6/::/", "/ip6/::1/")
        for address in listen
        for host in (*hosts[:_INTERFACE_COUNT_MAX], _LOOPBACK)
    )
    return list(dict.fromkeys(addresses))


def _is_single_draft(path: Path) -> bool:
    from formation.core.manifest import FILE_SIZE_MAX_BYTES, read_draft

    try:
        text = read_user_text(path, size_max_bytes=FILE_SIZE_MAX_BYTES, hint="")
        return "node_id" not in text and "signature" not in text and len(read_draft(path).voters) == 1
    except FormationError:
        return False
