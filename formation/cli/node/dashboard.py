"""`formation dashboard`: print a short-lived sign-in URL for the web dashboard.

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

from formation.api.host import OPEN_DASHBOARD, DashboardLink
from formation.api.vms import LIST_VMS
from formation.cli.framework.command import command, root
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.core.errors import FormationError, HostError
from formation.core.units import format_duration

# The most permits that the node accepts with a ticket.
PERMIT_COUNT_MAX = 64
# The program that opens a file, and the variable that names a private directory.
_OPENER, _PRIVATE = ("open", "TMPDIR") if sys.platform == "darwin" else ("xdg-open", "XDG_RUNTIME_DIR")

EXAMPLES = (
    "formation dashboard                        print the URL",
    "formation dashboard --open                 also open it in a browser",
    "formation dashboard --console web          allow console input to this VM",
    "formation dashboard --host ssh://pi        a remote node, until you press Ctrl-C",
)


@command(root, "dashboard", examples=EXAMPLES)
def open_dashboard(
    cli: Cli,
    opens: Annotated[bool, typer.Option("--open", help="Also open the URL in a browser.")] = False,
    console: Annotated[
        str | None, typer.Option("--console", metavar="VM", help="Allow input to this VM's console for ten minutes.")
    ] = None,
) -> None:
    """Print the web dashboard's URL.

    It shows your apps, their backups and what they use, and what needs attention. It is read-only, except for --console.
    """
    consoles = {} if console is None else _console_permit(cli, console)
    found = cli.client.post(OPEN_DASHBOARD, body={"permits": _permits(cli), "consoles": consoles})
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
