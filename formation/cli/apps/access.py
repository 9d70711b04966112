"""`formation app allow|deny`: what an app may use of its host and the LAN."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from formation.cli.actions.lookup import find_account, own_id
from formation.cli.apps.group import group
from formation.cli.framework.command import command
from formation.cli.framework.context import Cli
from formation.core.errors import UsageError

if TYPE_CHECKING:
    from formation.api.apps import ShownAccess

App = Annotated[str, typer.Argument(metavar="APP", help="App name.")]
_PERMISSIONS = typer.Argument(
    metavar="PERMISSION...",
    help="lan, host or an address, each with an optional :PORT; lan-address; docker-api; storage:SERVER; or a serial device.",
)
Account = Annotated[
    str, typer.Option("--account", metavar="ACCOUNT", help="The app's owner, if you run this node for someone else.")
]


@command(
    group,
    "allow",
    examples=(
        "formation app allow home lan                   every other machine on the LAN",
        "formation app allow chat host:11434            one port of host.docker.internal",
        "formation app allow shop 192.168.1.5:5432 --account alice",
        "formation app allow shop --account alice       list what it is allowed",
    ),
)
def allow_access(
    cli: Cli, app: App, permissions: Annotated[list[str] | None, _PERMISSIONS] = None, account: Account = ""
) -> None:
    """Let an app use its host or the LAN.

    It applies at once, on all of your nodes. A device, or another account's app, is allowed only on the machine where you run
    this.
    """
    from formation.apps.access.permissions import how_to_allow
    from formation.core.model.workload.host.access import is_covered, parse_permission

    name, owner, shown = _change(cli, app, account, allow=permissions or [], deny=[])
    for node in (each for each in shown["nodes"] if each["has_app"] and not account):
        if lacking := [each for each in map(parse_permission, permissions or ()) if not is_covered(each, node["allowed"])]:
            hint = how_to_allow(node | {"is_owned": False}, name, lacking, owner=owner)
            cli.out.warn(f"{name} runs on {node['name']}, where this does not apply; {hint}")


@command(group, "deny", examples=("formation app deny home lan", "formation app deny shop 192.168.1.5 --account alice"))
def deny_access(cli: Cli, app: App, permissions: Annotated[list[str], _PERMISSIONS], account: Account = "") -> None:
    """Withdraw an app's permissions.

    Its connections end at once, and formation up stops asking for these permissions. A service that requires one does not
    start again until it is allowed.
    """
    from formation.core.model.workload.host.access import LAN, LAN_ADDRESS, is_covered, parse_permission

    name, _, shown = _change(cli, app, account, allow=[], deny=permissions)
    for node in (each for each in shown["nodes"] if not account or each["node_id"] == shown["node_id"]):
        for permission in map(parse_permission, permissions):
            if is_covered(permission, node["allowed"]):
                cli.out.warn(f"{node['name']} still allows {name} {permission}; run this command on that machine")
            elif is_covered(permission, [LAN]) and LAN_ADDRESS in node["allowed"]:
                cli.out.warn(f"{name} can still reach the LAN of {node['name']} from its own address; deny {LAN_ADDRESS} too")
            elif any(is_covered(permission, [each]) or is_covered(each, [permission]) for each in node["vm_reach"]):
                cli.out.warn(f"node.vm_reach on {node['name']} still lets every VM connect to {', '.join(node['vm_reach'])}")


def _change(cli: Cli, app: str, account: str, *, allow: list[str], deny: list[str]) -> tuple[str, str, ShownAccess]:
    """Make the change and print its result. Return that with the app's name and owner."""
    from formation.apps.access.permissions import change_access, connected_node
    from formation.apps.engine.records import get_app
    from formation.cli.apps.project import find_app_name

    name, owner = find_app_name(app), find_account(cli, account) if account else own_id(cli)
    is_deployed = get_app(cli.client, owner, name) is not None
    if not (is_deployed or allow or deny or account):
        raise UsageError(f"you have no app named {name!r}", hint="name the app first, as in: formation app allow APP lan")
    shown = change_access(cli.client, cli.signer, name, owner=owner, allow=allow, deny=deny)
    if cli.out.is_for_people:
        cli.out.line(f"Permissions of {name}: {', '.join(connected_node(shown)['allowed']) or 'none'}")
    else:
        cli.out.record(shown, (), name="node_id")
    if not is_deployed:
        cli.out.warn(f"there is no app named {name} yet, so this applies once it is deployed")
    failures = ({} if account else shown["unknown"]) | {
        each["name"]: each["problem"] for each in shown["nodes"] if each["problem"]
    }
    for node, why in failures.items():
        cli.out.warn(f"{node} has not confirmed this: {why}")
    return name, owner, shown
