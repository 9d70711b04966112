"""`formation dashboard`: print a short-lived sign-in URL for the web dashboard, and manage its sessions.

The URL signs in whoever opens it first. Command arguments are visible to every user of the machine, so `--open` passes the URL
to the browser in a private file.
"""

from __future__ import annotations

import os
import sys
from base64 import urlsafe_b64encode
from contextlib import closing, suppress
from pathlib import Path
from typing import Annotated
from urllib.parse import quote, urlsplit

import typer

from formation.api.dashboard import LIST_SESSIONS, REVOKE_SESSIONS, KeyPlace, LinkRequest, ShownSession
from formation.api.host import OPEN_DASHBOARD, DashboardLink
from formation.api.vms import LIST_VMS
from formation.cli.actions.ownership import claim_node
from formation.cli.actions.vm_columns import since_text
from formation.cli.framework.command import command, root, running_group
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.cli.framework.qr_code import print_qr_code
from formation.core.errors import ConflictError, FormationError, HostError, UsageError
from formation.core.units import format_duration

# The most permits that the node accepts with a ticket.
PERMIT_COUNT_MAX = 64
# The program that opens a file, and the variable that names a private directory.
_OPENER, _PRIVATE = ("open", "TMPDIR") if sys.platform == "darwin" else ("xdg-open", "XDG_RUNTIME_DIR")

PAIRING_PORT = 4791

EXAMPLES = (
    "formation dashboard                        print the URL",
    "formation dashboard --open                 also open it in a browser",
    "formation dashboard --allow-actions        with buttons to restart and restore",
    "formation dashboard pair --allow-actions   the same on a phone",
    "formation dashboard --console web          allow console input to this VM",
    "formation dashboard --host ssh://pi        a remote node, until you press Ctrl-C",
)
SESSION_COLUMNS: tuple[Column[ShownSession], ...] = (
    Column("SESSION", lambda row: row["id"], whole=True),
    Column("NAME", lambda row: row["name"]),
    Column("MAY", lambda row: "act" if row["may_act"] else "read"),
    Column("ADDRESS", lambda row: row["address"], whole=True),
    Column("AGE", lambda row: since_text(row["created_ms"])),
    Column("IDLE", lambda row: since_text(row["used_ms"])),
    Column("ACCOUNT", lambda row: row["account"], wide=True),
)

AllowActions = Annotated[
    bool, typer.Option("--allow-actions", help="Let the browser deploy, restart, update and restore apps.")
]


def open_dashboard(
    cli: Cli,
    opens: Annotated[bool, typer.Option("--open", help="Also open the URL in a browser.")] = False,
    console: Annotated[
        str | None, typer.Option("--console", metavar="VM", help="Allow input to this VM's console for ten minutes.")
    ] = None,
    may_act: AllowActions = False,
) -> None:
    """Open the web dashboard, or pair a phone.

    Prints a URL that signs in one browser on this machine. The dashboard shows your apps, their logs and backups, and what
    needs attention. It is read-only, except for --allow-actions and --console.
    """
    consoles = {} if console is None else _console_permit(cli, console)
    found = _request_link(cli, LinkRequest(permits=_permits(cli), consoles=consoles, may_act=may_act))
    if (link := cli.own_client.ssh) is None:
        return _show(cli, found, opens=opens)
    from formation.client.transport.port_forward import PortForward

    parts = urlsplit(found["url"])
    with closing(PortForward(link, parts.port or 0)) as forward:
        address = f"http://127.0.0.1:{forward.port}"
        _show(cli, {**found, "address": address, "url": f"{address}/#{quote(parts.fragment, safe='=')}"}, opens=opens)
        cli.out.hint(f"It works while this command forwards the port to {link.address.host}. Press Ctrl-C to stop.")
        sys.stdout.flush()
        with suppress(KeyboardInterrupt):
            forward.serve()
    return None


group = running_group(open_dashboard, examples=EXAMPLES, is_client=True)
root.add_typer(group, name="dashboard")


@command(
    group,
    "pair",
    examples=(
        "formation dashboard pair --allow-actions",
        "formation dashboard pair tablet            read-only",
        "formation dashboard pair --address formation.home.example.org",
    ),
)
def pair_device(
    cli: Cli,
    name: Annotated[str, typer.Argument(metavar="[NAME]", help="The device's name in the list of sessions.")] = "phone",
    may_act: AllowActions = False,
    address: Annotated[
        str, typer.Option("--address", metavar="HOST", help="The name or address that the device uses. Default: the LAN's.")
    ] = "",
    port: Annotated[int, typer.Option("--port", metavar="PORT", help="The dashboard's TLS port.")] = PAIRING_PORT,
) -> None:
    """Pair a phone or another computer.

    Makes the dashboard reachable over TLS, and prints a QR code that signs in one browser until you revoke its session.
    Notifications then link to the dashboard.
    """
    claim_node(cli)
    found = _request_link(cli, LinkRequest(name=name, may_act=may_act, pairing={"host": address, "port": port}))
    if cli.out.is_for_people and cli.out.is_terminal:
        print_qr_code(cli.out, found["url"])
    _show(cli, found, opens=False)
    if fingerprint := found["fingerprint"]:
        cli.out.hint(f"The browser will warn of a self-signed certificate. Go on if its SHA-256 fingerprint is\n{fingerprint}")
    if not may_act:
        cli.out.hint("The device can only read. To restart, update and restore apps from it, add --allow-actions.")


@command(group, "sessions", examples=("formation dashboard sessions",), aliases=("list", "ls"))
def list_sessions(cli: Cli) -> None:
    """List the browsers that are signed in."""
    cli.out.rows(cli.client.fetch(LIST_SESSIONS), SESSION_COLUMNS, name="id", empty="No browser is signed in.")


@command(group, "revoke", examples=("formation dashboard revoke phone", "formation dashboard revoke --all"))
def revoke_sessions(
    cli: Cli,
    sessions: Annotated[list[str] | None, typer.Argument(metavar="[SESSION]...", help="Their ids or names.")] = None,
    is_all: Annotated[bool, typer.Option("--all", help="Revoke all sessions and all unused links.")] = False,
) -> None:
    """Sign browsers out.

    The TLS port closes with the last paired device.
    """
    if bool(sessions) == is_all:
        raise UsageError("name the sessions to revoke, or give --all", hint="formation dashboard sessions")
    revoked = cli.client.post(REVOKE_SESSIONS, body={"sessions": sessions or [], "is_all": is_all})
    cli.out.rows(revoked, SESSION_COLUMNS, name="id", empty="No browser was signed in.")


def _request_link(cli: Cli, request: LinkRequest) -> DashboardLink:
    try:
        request["key"] = _key_place(cli)
    except FormationError:
        # A link that only reads shows what it can without a key.
        if request["may_act"] or "pairing" in request:
            raise
    found = cli.client.post(OPEN_DASHBOARD, body=request)
    if request["may_act"] != found.get("may_act", False) or ("pairing" in request) != ("fingerprint" in found):
        raise ConflictError("this node's dashboard can neither act nor pair", hint="upgrade the node, and restart it")
    return found


def _key_place(cli: Cli) -> KeyPlace:
    """Return where the account's key is on the node's machine."""
    keystore = cli.keystore
    account = keystore.account_id()
    if (link := cli.own_client.ssh) is not None:
        return KeyPlace(account=account, key_file=link.read_key_files()["path"], passphrase_file="", home="")
    passphrase_file = keystore.passphrase_file and str(Path(keystore.passphrase_file).expanduser().absolute())
    return KeyPlace(
        account=account, key_file=str(keystore.path.absolute()), passphrase_file=passphrase_file, home=str(Path.home())
    )


def _show(cli: Cli, found: DashboardLink, *, opens: bool) -> None:
    if opens:
        _open(found["url"])
    cli.out.record(found, (Column("Open", lambda row: row["url"]),), name="url")
    cli.out.hint(f"The URL signs in one browser and expires in {format_duration(found['expires_in_s'])}.")


def _permits(cli: Cli) -> dict[str, str]:
    """Sign permits to read the logs of the account's VMs, which may run on other nodes."""
    try:
        account_id = cli.keystore.account_id()
    except FormationError:
        # The rest of the dashboard works without a key.
        return {}
    own = [vm["vm_id"] for vm in cli.client.fetch(LIST_VMS) if vm["owner"] == account_id and vm["placement"]]
    permits = {vm_id: cli.permit("vm.attach", vm_id) for vm_id in own[:PERMIT_COUNT_MAX]}
    return {vm_id: urlsafe_b64encode(permit).decode() for vm_id, permit in permits.items() if permit}


def _console_permit(cli: Cli, wanted: str) -> dict[str, str]:
    from formation.cli.actions.lookup import find_guest

    # Raises a helpful error if there is no usable key.
    cli.signer()
    vm_id = find_guest(cli, wanted)["vm_id"]
    return {vm_id: urlsafe_b64encode(cli.permit("vm.exec", vm_id)).decode()}


def _open(url: str) -> None:
    import shutil
    import subprocess

    folder, opener = os.environ.get(_PRIVATE, ""), shutil.which(_OPENER)
    if not folder or opener is None:
        raise HostError("cannot open a browser: no desktop session found", hint="omit --open to print the URL")
    path = Path(folder) / "formation-dashboard.html"
    path.unlink(missing_ok=True)
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
        file.write(f'<!doctype html><meta http-equiv="refresh" content="0; url={url}"><title>Formation</title>\n')
    subprocess.run([opener, str(path)], check=False, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
