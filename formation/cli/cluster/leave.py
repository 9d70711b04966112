"""`formation cluster leave`: drain this node, give up its vote and its membership, and set its data aside.

Each step can be repeated, so the command continues where an earlier run stopped. The steps in the cluster are found in its
state. Those on this machine start by writing a `Departure`, which stops the node and is removed last.
"""

from __future__ import annotations

import fcntl
import json
import os
import time
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Annotated, Any

import typer

from formation.api.cluster import LEAVE_CLUSTER, PLAN_VOTERS, LeavingNode
from formation.cli.actions.setup import NODE_KEY_NAME, Setup
from formation.cli.cluster.network import group
from formation.cli.cluster.voter import change_voters, show_proposal
from formation.cli.framework.command import Yes, command
from formation.cli.framework.confirm import is_confirmed
from formation.cli.framework.context import Cli
from formation.cli.node.cordon import drain, hand_over_backups, warn_of_sole_backups
from formation.core.config import FILE_SIZE_MAX_BYTES, load_file, with_settings
from formation.core.errors import EXIT_PENDING, ConflictError, DeniedError, HostError, UnavailableError, UsageError
from formation.core.files.atomic_write import replace_durably, sync_directory
from formation.core.files.departure import DEPARTURE_FILE_NAME, INVITERS_FILE_NAME
from formation.core.files.user_file import read_user_text
from formation.core.model.trial_period import FILE_NAME as TRIAL_PERIOD_FILE_NAME
from formation.core.own_names import own_name
from formation.core.units import format_names, parse_duration_s

EXAMPLES = (
    "formation cluster leave",
    "formation cluster leave --yes --timeout 1h",
    "formation cluster leave --force     the cluster is gone, or this is its only node",
)
# What belongs to one cluster and one node key. The data directory may also hold the user's own files, which stay.
_NODE_ENTRIES = (
    NODE_KEY_NAME,
    "state",
    "state.spare",
    "state.repaired",
    "recovered",
    "vms",
    "images",
    "contexts",
    "net",
    "peers.cbor",
    "api.pem",
    "dashboard-recovery.json",
    "dashboard.json",
    "dashboard.pem",
    "owner.json",
    "owner-settings.json",
    INVITERS_FILE_NAME,
    TRIAL_PERIOD_FILE_NAME,
)
_ARCHIVES_NAME = "former"
_CLUSTER_SETTINGS = ("node.bootstrap", "node.network_key")
# A node notices a departure within a second, and then stops within eight.
_STOP_WAIT_S = 60.0
_POLL_S = 0.2
# The original disks of a moved VM count as retained until its new node has confirmed them, and has made a copy if one is due.
_RECEIPT_WAIT_S = 120.0
# Images named in one warning.
_NAMED_COUNT_MAX = 10


@dataclass(frozen=True, slots=True, kw_only=True)
class Departure:
    """What remains to be done on this machine."""

    archive_name: str
    manifest: str
    network_key: str


@command(group, "leave", examples=EXAMPLES, output=False)
def leave_cluster(
    cli: Cli,
    yes: Yes = False,
    force: Annotated[
        bool, typer.Option("--force", help="Do not drain the node or tell the cluster. Shuts down the VMs here.")
    ] = False,
    timeout: Annotated[str, typer.Option("--timeout", metavar="DURATION", help="How long to wait for the drain.")] = "10m",
    data_dir: Annotated[
        Path | None,
        typer.Option("--data-dir", metavar="DIR", help="The node's data directory, if it is not the configured one."),
    ] = None,
) -> int:
    """Leave the cluster.

    Moves this node's VMs away, gives up its vote and its membership, and stops it. Its key and data are moved to the
    subdirectory former of its data directory; nothing is deleted. The machine can then join any cluster. The exit status is 8
    while other voters must approve. Run the command again then, or after an interruption.
    """
    timeout_s = parse_duration_s(timeout, what="--timeout")
    if cli.is_remote:
        raise UsageError("a node cannot be made to leave from another machine", hint="run the command on the node's machine")
    configured = (data_dir or cli.path("node.data_dir")).absolute()
    node = _describe(cli, configured, force=force)
    if node is None:
        cli.out.remark("This machine does not belong to a cluster.")
        return 0
    directory = Path(node["data_dir"])
    is_configured = directory.resolve() == configured.resolve()
    if data_dir is None:
        # The directory is missing if its disk is lost.
        with suppress(OSError):
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    _check_writable(directory, *([cli.config_file.parent] if is_configured and cli.config_file.exists() else []))
    if not (directory / DEPARTURE_FILE_NAME).exists():
        if images := node.get("sole_images"):
            listed = format_names(images, count_max=_NAMED_COUNT_MAX)
            cli.out.warn(f"no other node has these images: {listed}. Save them with formation image export, or rebuild them")
        if force or not yes:
            warn_of_sole_backups(cli, node.get("sole_backups", []))
        if not yes and not _confirm(cli, node, force=force):
            return 0
        if not force and not _leave(cli, node, timeout_s=timeout_s):
            return EXIT_PENDING
    try:
        archive = _set_aside(cli, directory, _begin_departure(directory, node), is_configured=is_configured)
    except OSError as exc:
        raise HostError(
            f"cannot set {exc.filename or directory} aside: {exc.strerror}", hint="fix that, then run the command again"
        ) from exc
    cli.out.remark(f"This machine has left the cluster, and its node has stopped. Its old key and data are in {archive}.")
    if force and node.get("node_id") and node.get("may_write"):
        cli.out.hint(f"If the cluster lives on, run this on its voters: formation voter remove {node['node_id']} --dismiss")
    if is_configured and (others := _remote_accounts(cli)):
        cli.out.warn(f"{cli.config_file} still gives other accounts access to this machine's next node: see {others}")
    cli.out.hint("Next: formation join TOKEN, or formation init")
    return 0


def _remote_accounts(cli: Cli) -> str:
    """Name the settings that list accounts, as the file has them now."""
    had = load_file(cli.config_file) if cli.config_file.exists() else {}
    return ", ".join(key for key in ("node.admins", "node.operators", "node.users") if had.get(key))


def _describe(cli: Cli, data_dir: Path, *, force: bool) -> LeavingNode | None:
    """Ask the node whether it can leave, and for its paths. For a stopped node, use the settings; None if there is none."""
    try:
        return cli.client.post(LEAVE_CLUSTER, body={"dry_run": True, "force": force})
    except UnavailableError as exc:
        manifest = cli.path("node.manifest")
        is_resumed = (data_dir / DEPARTURE_FILE_NAME).exists()
        if not is_resumed and not manifest.exists() and not (data_dir / "state").exists():
            return None
        # A mistyped address must not make the configured node leave.
        is_own = Path(cli.address) == cli.path("node.api_socket") or data_dir != cli.path("node.data_dir").absolute()
        if not is_resumed and not (force and is_own):
            hint = "start the node, so that it can hand over its VMs and its vote; --force leaves without telling the cluster"
            raise UnavailableError(exc.message, hint=hint) from exc
        key = cli.setting("node.network_key") and str(cli.path("node.network_key").absolute())
        return {"data_dir": str(data_dir), "manifest": str(manifest.absolute()), "network_key": key}


def _check_writable(*directories: Path) -> None:
    for directory in directories:
        if not os.access(directory, os.W_OK | os.X_OK):
            raise DeniedError(f"cannot write to {directory}", hint="run the command as the node's user, or with sudo")


def _confirm(cli: Cli, node: LeavingNode, *, force: bool) -> bool:
    cluster = f"cluster {node['cluster']}" if "cluster" in node else "its cluster"
    question = (
        f"Shut down this node's VMs and leave {cluster}, which will count the node as failed?"
        if force
        else f"Move all VMs off {node['name']}, {'give up its vote, ' if node['is_voter'] else ''}and leave {cluster}?"
    )
    return is_confirmed(cli, question, refusal=UsageError("leaving needs a confirmation", hint="add --yes"))


def _leave(cli: Cli, node: LeavingNode, *, timeout_s: float) -> bool:
    """Do the steps in the cluster. Return False while other voters must approve."""
    removal = {"action": "propose", "add": [], "remove": [node["node_id"]], "force": False}
    if node["is_voter"]:
        # Fail before the drain if the remaining voters could not carry on.
        cli.client.post(PLAN_VOTERS, body=removal | {"dry_run": True})
    if node["may_write"]:
        deadline_s = time.monotonic() + timeout_s
        moved_count, staying = drain(cli, timeout_s=timeout_s)
        if staying:
            raise ConflictError(
                f"these VMs would be stranded on this node: {', '.join(map(own_name, sorted(staying)))}",
                hint="fix the cause, or save (formation disk export) and delete them; "
                "to stay in the cluster: formation uncordon",
            )
        _hand_over_backups(cli, deadline_s=deadline_s)
        if moved_count:
            _wait_for_receipts(cli, deadline_s=min(deadline_s, time.monotonic() + _RECEIPT_WAIT_S))
    if node["is_voter"]:
        # The drain may have left retained disks.
        cli.client.post(LEAVE_CLUSTER, body={"dry_run": True})
        voters, is_done = change_voters(cli, removal)
        if not is_done:
            for proposal in voters["proposals"]:
                if any(seat["node_id"] == node["node_id"] for seat in proposal["remove"]):
                    show_proposal(cli, proposal)
            cli.out.remark("This node is drained, and votes until its removal is approved. Then run the command again.")
            cli.out.hint(f"To stay: formation voter withdraw {node['node_id']}; formation uncordon")
            return False
        if len(voters["seats"]) == 2:
            cli.out.warn("the two remaining voters survive no loss: writes need both")
    # The next committee orders this write, which proves that it no longer depends on this node.
    cli.client.post(LEAVE_CLUSTER, body={})
    return True


def _wait_for_receipts(cli: Cli, *, deadline_s: float) -> None:
    """Give the node time to delete the originals of the VMs that have moved. The next step reports what still remains."""
    while time.monotonic() < deadline_s:
        with suppress(ConflictError):
            cli.client.post(LEAVE_CLUSTER, body={"dry_run": True})
            return
        time.sleep(_POLL_S)


def _hand_over_backups(cli: Cli, *, deadline_s: float) -> None:
    """Refuse to interrupt a handover. Backups that no node takes must not keep an operator from leaving."""
    sole = hand_over_backups(cli, deadline_s=deadline_s)
    if names := sorted(one["name"] for one in sole if one["handover"] == "running"):
        raise ConflictError(
            f"the backups of {format_names(names, count_max=_NAMED_COUNT_MAX)} have not reached another node yet",
            hint="run the command again, with a longer --timeout; --force leaves now, without telling the cluster",
        )
    warn_of_sole_backups(cli, sole)


def _begin_departure(data_dir: Path, node: LeavingNode) -> Departure:

    path = data_dir / DEPARTURE_FILE_NAME
    if path.exists():
        try:
            return Departure(**json.loads(path.read_bytes()))
        except (ValueError, TypeError) as exc:
            raise HostError(f"{path} is damaged", hint="remove it, then run formation cluster leave --force") from exc
    name = stamp = time.strftime("%Y-%m-%d-%H%M%S")
    while (data_dir / _ARCHIVES_NAME / name).exists():
        name = f"{stamp}-{os.urandom(2).hex()}"
    departure = Departure(archive_name=name, manifest=node["manifest"], network_key=node["network_key"])
    replace_durably(path, json.dumps(asdict(departure)).encode(), mode=0o600)
    return departure


def _set_aside(cli: Cli, data_dir: Path, departure: Departure, *, is_configured: bool) -> Path:
    """Stop the node and move its files to an archive, whose path is returned.

    Args:
      is_configured: the configuration file describes this node, so it and the files beside it may be changed.
    """
    from formation.cli.node.run import shut_down_guests

    _wait_stopped(data_dir)
    shut_down_guests({"node.data_dir": str(data_dir)}, config=cli.config, is_quiet=True)
    archive = data_dir / _ARCHIVES_NAME / departure.archive_name
    archive.parent.mkdir(exist_ok=True, mode=0o700)
    archive.mkdir(exist_ok=True, mode=0o700)
    for name in (*_NODE_ENTRIES, *(path.name for path in data_dir.glob("state.damaged-*"))):
        if os.path.lexists(data_dir / name):
            (data_dir / name).rename(archive / name)
    own = [data_dir.resolve(), *([cli.config_file.parent.resolve()] if is_configured else [])]
    unset = list(_CLUSTER_SETTINGS)
    for text, name in ((departure.manifest, "network.toml"), (departure.network_key, "network.key")):
        if text and (path := Path(text)).exists():
            _copy_once(path, archive / name)
            # Elsewhere, other nodes may use the same file.
            if path.parent.resolve() in own:
                path.unlink()
            elif name == "network.toml":
                unset.append("node.manifest")
    if is_configured and cli.config_file.exists():
        _copy_once(cli.config_file, archive / "config.toml")
        noted = archive / INVITERS_FILE_NAME
        _forget_cluster(cli, unset, set(noted.read_text(errors="replace").split() if noted.exists() else ()))
    sync_directory(data_dir)
    (data_dir / DEPARTURE_FILE_NAME).unlink()
    return archive


def _wait_stopped(data_dir: Path) -> None:
    deadline_s = time.monotonic() + _STOP_WAIT_S
    with (data_dir / "lock").open("ab") as lock:
        while True:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                if time.monotonic() > deadline_s:
                    raise ConflictError("the node is still running", hint="stop it, then run the command again") from None
                time.sleep(_POLL_S)
            else:
                return


def _copy_once(path: Path, copy: Path) -> None:

    if not copy.exists():
        replace_durably(copy, path.read_bytes(), mode=0o600)


def _forget_cluster(cli: Cli, unset: list[str], inviters: set[str]) -> None:
    """Remove the settings that belong to the cluster, and the inviter's rights on this machine."""
    config = cli.config_file
    had = load_file(config)
    changes: dict[str, Any] = dict.fromkeys(key for key in unset if key in had)
    if inviters.intersection(had.get("node.admins", ())):
        changes["node.admins"] = [account for account in had["node.admins"] if account not in inviters] or None
    if changes:
        text, setup = read_user_text(config, size_max_bytes=FILE_SIZE_MAX_BYTES, hint="shorten the file"), Setup(cli)
        setup.stage("configuration", config, with_settings(text, changes, where=str(config)))
        setup.commit()
