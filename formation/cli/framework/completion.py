"""`formation completion`, and the shell completion of VM, image, node and backup names."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from formation.cli.framework.command import command, root
from formation.cli.framework.context import Cli
from formation.cli.framework.output import printable
from formation.core.errors import FormationError, UsageError

if TYPE_CHECKING:
    from formation.api import Call, Response
    from formation.api.images import ShownImage
    from formation.client.node import Client

EXAMPLES = (
    "formation completion bash > ~/.local/share/bash-completion/completions/formation",
    'eval "$(formation completion zsh)"',
    "formation completion fish > ~/.config/fish/completions/formation.fish",
)
# A login to a small machine takes a second.
LOGIN_TIMEOUT_S = 3.0


@command(root, "completion", examples=EXAMPLES, output=False, common=False)
def print_completion(
    cli: Cli,
    shell: Annotated[Literal["bash", "zsh", "fish", "powershell"], typer.Argument(help="The shell to print the script for.")],
) -> None:
    """Print a shell completion script."""
    from typer.completion import get_completion_script  # type: ignore[attr-defined]  # typer offers it no other way

    try:
        script = get_completion_script(prog_name="formation", complete_var="_FORMATION_COMPLETE", shell=shell)
    except (ValueError, KeyError) as exc:
        raise UsageError(f"completion is not supported for {shell}", hint="use bash, zsh, fish or powershell") from exc
    sys.stdout.write(script + "\n")


# The user is waiting after pressing Tab, so offering no names is better than a noticeable pause.
NAMES_TIMEOUT_S = 0.3


def complete_vms(incomplete: str) -> list[str]:
    """Return the VM names with this prefix, or none if the node is unreachable."""
    from formation.api.vms import LIST_VMS

    return _matching((vm["spec"]["name"] for vm in _rows(LIST_VMS)), incomplete)


def complete_images(incomplete: str) -> list[str]:
    """Return the image names with this prefix, or none if the node is unreachable. Another account's is `ACCOUNT/NAME`."""
    from formation.api.images import LIST_IMAGES

    try:
        # The key may be on an SSH host, and the client keeps that login for the request below.
        _held = _client()
        own_id = Cli(may_ask=False).keystore.account_id()
    except FormationError:
        own_id = ""

    def reference_of(image: ShownImage) -> str:
        name, builders = image["name"], image.get("builders", [])
        if not builders or any(each["account"] == own_id for each in builders):
            return name
        return f"{builders[0]['handle'] or builders[0]['account']}/{name}"

    return _matching(map(reference_of, _rows(LIST_IMAGES)), incomplete)


def complete_nodes(incomplete: str) -> list[str]:
    """Return the node names with this prefix, or none if the node is unreachable."""
    from formation.api.node import LIST_NODES

    return _matching((node["name"] for node in _rows(LIST_NODES)), incomplete)


def complete_backups(incomplete: str) -> list[str]:
    """Return the names of backup sets with this prefix, and their ids once the prefix is that of an id."""
    from formation.api.backups import LIST_BACKUPS

    return _matching(
        (each["set_id"] if incomplete.startswith("vm-") else each["name"] for each in _rows(LIST_BACKUPS)), incomplete
    )


def complete_points(context: typer.Context, incomplete: str) -> list[str]:
    """Return the numbers and names of the points of the command's VM that have this prefix."""
    from formation.api.backups import LIST_BACKUPS

    sets = [each for each in _rows(LIST_BACKUPS) if context.params.get("vm") in (each["name"], each["set_id"])]
    points = [
        point
        for each in sets
        if len(sets) == 1 or not each["deleted_ms"] or "former_volumes" in each
        for point in each["points"]
    ]
    return _matching((point["name"] or str(point["number"]) for point in points), incomplete)


def _rows(operation: Call[list[Response]]) -> list[Response]:
    try:
        return _client().fetch(operation)
    except FormationError:
        return []


def _client() -> Client:
    from formation.client.node import Client

    cli = Cli(may_ask=False)
    client = Client(cli.address, find_signer=cli.signer, timeout_s=NAMES_TIMEOUT_S, may_ask=False)
    if client.ssh:
        client.ssh.log_in(LOGIN_TIMEOUT_S)
    return client


def _matching(names: Iterable[str], incomplete: str) -> list[str]:

    return sorted(name for name in set(map(printable, names)) if name.startswith(incomplete))
