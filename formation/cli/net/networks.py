"""`formation net create|list|show|…`: an account's VM networks, their associations and their firewall rules.

Each of these is stored as a signed value of the account. The nodes that run the VMs apply a change within moments.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from typing import Annotated

import typer

from formation.api.accounts import GET_ACCOUNT
from formation.api.network import (
    LIST_NETWORKS,
    NetworkAssociation,
    NetworkDevice,
    NetworkMember,
    NetworkRef,
    NetworkRule,
    ShownNetwork,
)
from formation.api.vms import ShownVm
from formation.cli.actions.lookup import find_account, find_replicas, find_vm, own_id
from formation.cli.actions.network_names import choose_network, network_table, resolve_network
from formation.cli.framework.command import command
from formation.cli.framework.completion import complete_vms
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.cli.net.check import group
from formation.client.vms.condition import label_of
from formation.client.vms.networks import name_network
from formation.compose.names import is_converted_network_name
from formation.core.errors import ConflictError, NotFoundError, UsageError
from formation.core.ids import is_vm_id
from formation.core.model.vm_networks import (
    DEFAULT_NETWORK,
    Aliases,
    Association,
    Network,
    Rule,
    check_aliases,
    network_key,
    parse_port,
)
from formation.core.model.workload.docker_names import network_names_key
from formation.core.units import format_duration

Name = Annotated[str, typer.Argument(metavar="NETWORK", help="One of your networks.")]
Other = Annotated[str, typer.Argument(metavar="OTHER", help="Another of your networks, or ACCOUNT/NETWORK.")]
Member = Annotated[
    str, typer.Argument(metavar="VM", help="VM name, id or id prefix, or a service.", autocompletion=complete_vms)
]
Target = Annotated[str, typer.Argument(metavar="TARGET", help="A VM, or a network to cover all its VMs.")]
Ports = Annotated[list[str], typer.Argument(metavar="PORT...", help="Ports such as 5432 or 53/udp, or all.")]
Source = Annotated[
    str | None, typer.Option("--from", metavar="NETWORK", help="Only traffic from this network, or ACCOUNT/NETWORK.")
]

NETWORK_COLUMNS: tuple[Column[ShownNetwork], ...] = (
    Column("NETWORK", lambda row: ", ".join(row.get("docker_names", ())) or row["name"], released_text=lambda row: row["name"]),
    Column("VMS", lambda row: ", ".join(vm["name"] for vm in row["vms"])),
    Column("DEVICES", lambda row: ", ".join(device["name"] for device in row["devices"])),
    Column(
        "ASSOCIATIONS",
        lambda row: _joined(row, is_typed=True),
        released_text=lambda row: _joined(row, is_typed=False),
        released="JOINED WITH",
    ),
    Column("RULES", lambda row: str(len(row["rules"]) or "")),
)
NETWORK_FIELDS: tuple[Column[ShownNetwork], ...] = (
    Column("Name", lambda row: row["name"]),
    Column("VMs", lambda row: "\n".join(map(_member, row["vms"])) or "none"),
    Column("Aliases", lambda row: _aliases(row)),
    Column("Devices", lambda row: "\n".join(map(_device, row["devices"])) or "none"),
    Column(
        "Associations",
        lambda row: "\n".join(_association(other) for other in row["associations"]) or "none",
        released="Joined with",
    ),
    Column("Rules", lambda row: "\n".join(_rule(rule) for rule in row["rules"]) or "none"),
    Column("In Compose", lambda row: ", ".join(each for each in row.get("docker_names", ()) if each != row["name"])),
)


@command(group, "create", examples=("formation net create back",))
def create_network(cli: Cli, name: Name) -> None:
    """Create a VM network.

    Its VMs can reach each other. Other VMs cannot reach them unless you allow it.
    """
    table = network_table(cli)
    if (chosen := choose_network(table, name)) in table.existing:
        raise ConflictError(f"network {name} already exists", hint=f"formation net show {shlex.quote(name)}")
    # A converted name is left for the first Compose file that leads to it.
    if chosen not in table.docker_names and not (chosen == name and is_converted_network_name(name)):
        name_network(cli.account, chosen, [name])
    cli.account.put(network_key(chosen), b"")
    _print_result(cli, name, f"Created {name}. Attach VMs to it: formation net attach VM {shlex.quote(name)}")


@command(group, "list", examples=("formation net list", "formation net list -o json"), aliases=("ls",))
def list_networks(cli: Cli) -> None:
    """List your VM networks."""
    cli.out.rows(_networks(cli), NETWORK_COLUMNS, name="name")


@command(group, "show", examples=("formation net show back",))
def show_network(cli: Cli, name: Name) -> None:
    """Show a network's members and rules."""
    cli.out.record(find_network(cli, name), NETWORK_FIELDS, name="name")


@command(group, "delete", examples=("formation net delete back",), aliases=("rm",))
def delete_network(cli: Cli, name: Name) -> None:
    """Delete an empty network.

    Its rules, aliases and associations are deleted too.
    """
    from formation.cli.account.value import remove_value

    found = find_network(cli, name)
    if name == DEFAULT_NETWORK:
        raise ConflictError(
            "the default network cannot be deleted", hint="to take a VM out of it: formation net detach VM default"
        )
    if found["vms"]:
        first = found["vms"][0]["name"]
        raise ConflictError(
            f"cannot delete {name}: {len(found['vms'])} of your VMs are in it", hint=f"formation net detach {first} {name}"
        )
    if found["devices"]:
        hint = f"formation net revoke {found['devices'][0]['name']} --network {name}"
        raise ConflictError(f"cannot delete {name}: {len(found['devices'])} of your devices are in it", hint=hint)
    own = Network(own_id(cli), found["name"])
    keys = [
        Association(own, Network(other["account"], other["name"])).key for other in found["associations"] if other["is_wanted"]
    ]
    keys += [Aliases(own, each["target"]).key for each in found.get("aliases", ())]
    for key in (*keys, *(rule["key"] for rule in found["rules"]), network_key(own.name)):
        remove_value(cli, key)
    cli.account.put(network_names_key(own.name), None)
    cli.out.result(f"{name} is deleted.", {"name": name, "deleted": True}, name="name")


@command(
    group,
    "attach",
    examples=("formation net attach db back", "formation net attach shop-db shop --alias db    VMs in shop find it as db"),
)
def attach_vm(
    cli: Cli,
    vm: Member,
    name: Name,
    alias: Annotated[
        list[str] | None,
        typer.Option("--alias", metavar="NAME", help="Another name for it in this network. Replaces its aliases there."),
    ] = None,
    no_alias: Annotated[bool, typer.Option("--no-alias", help="Remove its aliases in this network.")] = False,
) -> None:
    """Attach a VM to a network.

    The VM stays in its other networks and needs no restart.
    """
    from formation.cli.actions.aliases import put_aliases
    from formation.core.event import NetworkAttached

    aliases = check_aliases(alias or ())
    if aliases and no_alias:
        raise UsageError("--alias and --no-alias contradict each other", hint="give only one of them")
    target, vms = _find_member(cli, vm)
    name = resolve_network(cli, name, account=vms[0]["owner"])
    # A change of aliases alone does not change the VM.
    for each in vms:
        if not (aliases or no_alias) or name not in each["spec"]["networks"]:
            cli.account.submit(NetworkAttached(name=name), each["vm_id"])
    put_aliases(cli, target, aliases, networks=(name,))
    if no_alias:
        _remove_aliases(cli, target, name)
    _print_member(cli, vms)


@command(group, "detach", examples=("formation net detach db default",))
def detach_vm(cli: Cli, vm: Member, name: Name) -> None:
    """Detach a VM from a network.

    Its aliases there are removed. A VM that is in no network is isolated from all other VMs.
    """
    from formation.core.event import NetworkDetached

    target, vms = _find_member(cli, vm)
    name = resolve_network(cli, name, account=vms[0]["owner"])
    for each in vms:
        cli.account.submit(NetworkDetached(name=name), each["vm_id"])
    _remove_aliases(cli, target, name)
    _print_member(cli, vms)


@command(
    group,
    "associate",
    examples=(
        "formation net associate front back       two of your own",
        "formation net associate back bob/shop    takes effect when bob agrees",
    ),
)
def associate(cli: Cli, name: Name, other: Other) -> None:
    """Associate two networks.

    VMs can then reach the ports that the other side's images expose. If the networks belong to different accounts, both must
    run this command.
    """
    own, joined = Network(own_id(cli), find_network(cli, name)["name"]), _parse_network(cli, other)
    if own == joined:
        raise UsageError(f"cannot associate {name} with itself", hint="name two different networks")
    if joined.account == own.account and joined.name not in network_table(cli).existing:
        raise _no_network(other)
    for association in _sides(own, joined):
        cli.account.put(association.key, b"")
    is_joined = any(
        each["is_joined"] for each in find_network(cli, name)["associations"] if (each["account"], each["name"]) == joined
    )
    if is_joined:
        _print_result(cli, name, f"{name} and {other} are associated.")
        return
    _print_result(cli, name, f"{name} will be associated with {other} once its owner agrees.")
    if cli.out.is_for_people:
        own_name = cli.client.fetch(GET_ACCOUNT, own.account)["handle"] or own.account
        cli.out.hint(f"The other account runs: formation net associate {other.partition('/')[2]} {own_name}/{name}")


@command(group, "dissociate", examples=("formation net dissociate front back", "formation net dissociate back bob/shop"))
def dissociate(cli: Cli, name: Name, other: Other) -> None:
    """Dissociate two networks.

    Either side can do this, and it takes effect immediately.
    """
    from formation.cli.account.value import remove_value

    own, joined = Network(own_id(cli), resolve_network(cli, name)), _parse_network(cli, other)
    there = {Network(each["account"], each["name"]) for each in find_network(cli, name)["associations"] if each["is_wanted"]}
    if joined not in there:
        raise NotFoundError(f"you have not associated {name} with {other}", hint=f"formation net show {name}")
    for association in _sides(own, joined):
        remove_value(cli, association.key)
    _print_result(cli, name, f"{name} and {other} are dissociated.")


@command(
    group,
    "allow",
    examples=(
        "formation net allow db 5432                     from all connected networks",
        "formation net allow back 22 --from front        on all VMs in back, only from front",
        "formation net allow resolver 53/udp 53",
    ),
)
def allow(cli: Cli, target: Target, ports: Ports, source: Source = None) -> None:
    """Allow traffic to ports.

    Opens ports of a VM, or of all VMs in a network, to their own and associated networks.
    """
    _put_rules(cli, target, ports, source, is_allowed=True)


@command(
    group,
    "deny",
    examples=(
        "formation net deny db 22                        also within its network",
        "formation net deny db all; formation net allow db 5432   allow only this port",
        "formation net deny back all --from bob/shop",
    ),
)
def deny(cli: Cli, target: Target, ports: Ports, source: Source = None) -> None:
    """Deny traffic to ports.

    Closes ports of a VM, or of all VMs in a network. Existing connections are cut off.
    """
    _put_rules(cli, target, ports, source, is_allowed=False)


@command(group, "reset", examples=("formation net reset db", "formation net reset db 22"))
def reset(
    cli: Cli,
    target: Target,
    ports: Annotated[list[str] | None, typer.Argument(metavar="[PORT...]", help="Only rules for these ports.")] = None,
) -> None:
    """Remove firewall rules.

    The default policy then applies to the VM or network.
    """
    from formation.cli.account.value import remove_value

    wanted = None if not ports else {parse_port(port) for port in ports}
    name, identity = _find_target(cli, target)
    removed = [rule for rule in _rules(cli, identity) if wanted is None or parse_port(rule["port"]) in wanted]
    # Remove allow rules first. Otherwise a port that is closed before and after would be open in between.
    removed.sort(key=lambda rule: not rule["is_allowed"])
    for rule in removed:
        remove_value(cli, rule["key"])
    if cli.out.is_for_people:
        cli.out.line(f"Removed {len(removed)} {'rule' if len(removed) == 1 else 'rules'} for {name}.")
    else:
        cli.out.rows(removed, RULE_COLUMNS, name="key")


RULE_COLUMNS: tuple[Column[NetworkRule], ...] = (Column("RULE", lambda rule: _rule(rule)),)


def _put_rules(cli: Cli, target: str, ports: list[str], source: str | None, *, is_allowed: bool) -> None:

    wanted = [parse_port(port) for port in ports]
    allowed_from = None if source is None else _parse_network(cli, source)
    name, identity = _find_target(cli, target)
    account = own_id(cli)
    for port in wanted:
        rule = Rule(account, identity, port, allowed_from, is_allowed)
        cli.account.put(rule.key, rule.value)
    if cli.out.is_for_people:
        what = ", ".join("all ports" if port is None else str(port) for port in wanted)
        whom = f"to {source}" if source else "to all connected networks"
        cli.out.line(f"{name}: {what} {'open' if is_allowed else 'closed'} {whom}.")
    else:
        cli.out.rows(_rules(cli, identity), RULE_COLUMNS, name="key")


def _find_member(cli: Cli, wanted: str) -> tuple[str, list[ShownVm]]:
    """Return a VM's id and that VM, or a service's name and its replicas."""
    try:
        vm = find_vm(cli, wanted)
    except NotFoundError:
        if replicas := find_replicas(cli, wanted):
            return wanted, replicas
        raise
    return vm["vm_id"], [vm]


def _remove_aliases(cli: Cli, target: str, name: str) -> None:
    from formation.cli.account.value import remove_value

    entries = [each for network in _networks(cli) if network["name"] == name for each in network.get("aliases", ())]
    if any(each["target"] == target for each in entries):
        remove_value(cli, Aliases(Network(own_id(cli), name), target).key)


def _print_member(cli: Cli, vms: Sequence[ShownVm]) -> None:
    from formation.cli.actions.vm_columns import VM_FIELDS

    found = [find_vm(cli, vm["vm_id"]) for vm in vms]
    if cli.out.is_for_people:
        table = network_table(cli, found[0]["owner"])
        for vm in found:
            cli.out.line(f"{label_of(vm)} is in {', '.join(map(table.shown, vm['spec']['networks'])) or 'no network'}.")
    elif len(found) == 1:
        cli.out.record(found[0], VM_FIELDS, name="vm_id")
    else:
        cli.out.rows(found, VM_FIELDS, name="vm_id")


def _networks(cli: Cli) -> list[ShownNetwork]:
    return cli.client.fetch(LIST_NETWORKS, query={"account": own_id(cli)})


def find_network(cli: Cli, name: str) -> ShownNetwork:
    """Look up one of the account's networks by name. Raises NotFoundError if there is none."""
    found = network_table(cli).find(name)
    for network in _networks(cli):
        if network["name"] == found:
            return network
    raise _no_network(name)


def _no_network(name: str) -> NotFoundError:
    return NotFoundError(f"your account has no network {name!r}", hint="formation net list")


def _find_target(cli: Cli, target: str) -> tuple[str, str]:
    """Return the name and id of a VM or network (whose id is its name). Raises unless exactly one matches."""
    network = network_table(cli).find(target)
    try:
        vm = find_vm(cli, target)
    except NotFoundError as exc:
        if network is None:
            raise NotFoundError(f"no VM or network matches {target!r}", hint="formation net list") from exc
        return target, network
    if network is not None:
        raise ConflictError(f"{target} is both a VM and a network", hint=f"name the VM by its id: {vm['vm_id']}")
    return label_of(vm), vm["vm_id"]


def _rules(cli: Cli, target: str) -> list[NetworkRule]:
    """Return the rules for one target, without duplicates."""
    beginning = network_key(target) + "/in/"
    found = {rule["key"]: rule for network in _networks(cli) for rule in network["rules"] if rule["key"].startswith(beginning)}
    return list(found.values())


def _parse_network(cli: Cli, text: str) -> Network:
    if "/" not in text or network_table(cli).find(text):
        return Network(own_id(cli), resolve_network(cli, text))
    handle, _, name = text.partition("/")
    account = find_account(cli, handle)
    return Network(account, resolve_network(cli, name, account=account))


def _sides(own: Network, other: Network) -> tuple[Association, ...]:
    """Return the associations that this account must write: both directions if it owns both networks."""
    both = Association(own, other), Association(other, own)
    return both if own.account == other.account else both[:1]


def _print_result(cli: Cli, name: str, text: str) -> None:
    if cli.out.is_for_people:
        cli.out.line(text)
    else:
        cli.out.record(find_network(cli, name), NETWORK_FIELDS, name="name")


def _name_of(network: NetworkRef, *, is_typed: bool = True) -> str:
    name = network.get("docker_name", network["name"]) if is_typed else network["name"]
    return name if network["is_own"] else f"{network['handle'] or network['account']}/{name}"


def _joined(row: ShownNetwork, *, is_typed: bool) -> str:
    return ", ".join(_name_of(other, is_typed=is_typed) for other in row["associations"] if other["is_joined"])


def _association(other: NetworkAssociation) -> str:
    if other["is_joined"]:
        return _name_of(other)
    return f"{_name_of(other)}: {'awaiting its approval' if other['is_wanted'] else 'awaiting your approval'}"


def _aliases(network: ShownNetwork) -> str:
    """List a network's aliases, without those of deleted VMs, which have no name."""
    named = (each for each in network.get("aliases", ()) if not is_vm_id(each["target_name"]))
    return "\n".join(f"{each['target_name']}: {', '.join(each['names'])}" for each in named)


def _member(vm: NetworkMember) -> str:
    return "  ".join(filter(None, (vm["name"], vm["mesh_address"], vm.get("mesh_ipv4"))))


def _device(device: NetworkDevice) -> str:
    heard = "never seen" if device["heard_ago_s"] is None else f"last seen {format_duration(device['heard_ago_s'])} ago"
    states = {"joined": heard, "invited": "has not joined yet", "expired": "invitation expired", "left": "has left"}
    return f"{_member(device)}  through {device['gateway']}, {states.get(device['state'], 'status known only there')}"


def _rule(rule: NetworkRule) -> str:
    whom = f"to {_name_of(rule['source'])}" if rule["source"] else "to all connected networks"
    ports = "all ports" if rule["port"] == "all" else rule["port"]
    return f"{rule['target']}: {ports} {'open' if rule['is_allowed'] else 'closed'} {whom}"
