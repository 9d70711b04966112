"""`formation dns`: list, query and set the DNS names of VMs, services and nodes, and resolve them on this machine."""

from __future__ import annotations

from typing import Annotated

import typer

from formation.api.accounts import LIST_CLAIMS
from formation.api.dns import GET_DNS, GET_DNS_TOP, LIST_DNS_NAMES, QUERY_DNS, DnsName, DnsRecord
from formation.cli.actions.lookup import own_id
from formation.cli.framework.command import command, root_group
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.core.errors import ConflictError, NotFoundError, UnavailableError, UsageError
from formation.core.ids import check_label

group = root_group("dns")

Name = Annotated[str, typer.Argument(metavar="NAME", help="A name, with or without the cluster's DNS suffix.")]

NAME_COLUMNS: tuple[Column[DnsName], ...] = (
    Column("NAME", lambda each: each["name"]),
    Column("KIND", lambda each: each["kind"]),
    Column("ADDRESS", lambda each: _addresses(each)),
    Column("PORTS", lambda each: _ports(each)),
    Column("HEALTHY", lambda each: _health(each), released="WELL"),
    Column("OWNER", lambda each: each["owner"], wide=True, whole=True),
    Column("FROM A VM", lambda each: ", ".join(each.get("short_names", ()))),
)
RECORD_COLUMNS: tuple[Column[DnsRecord], ...] = (
    Column("NAME", lambda record: record["name"]),
    Column("TTL", lambda record: str(record["ttl_s"])),
    Column("TYPE", lambda record: record["type"]),
    Column("DATA", lambda record: record["data"], whole=True),
)


@command(group, "list", examples=("formation dns list", "formation dns list -o json"), aliases=("ls",))
def list_names(cli: Cli) -> None:
    """List DNS names.

    The last column shows the short names that work from a VM in the same network.
    """
    rows = cli.client.fetch(LIST_DNS_NAMES)
    cli.out.rows(rows, NAME_COLUMNS, name="name", empty="No names yet. VMs, services and nodes get names automatically.")
    if cli.out.is_for_people:
        server = cli.client.fetch(GET_DNS)
        if server["listen"]:
            cli.out.hint(f"Served at {', '.join(server['listen'])}. To use it on this machine: formation dns setup")
        else:
            cli.out.hint(f"This node's DNS server is off: {server['why_off']}.")


@command(group, "query", examples=("formation dns query web.alice", "formation dns query _http._tcp.web.alice SRV"))
def query(
    cli: Cli, name: Name, kind: Annotated[str, typer.Argument(metavar="[TYPE]", help="A, AAAA, SRV, TXT, …")] = "A"
) -> None:
    """Query this node's DNS server."""
    answer = cli.client.fetch(QUERY_DNS, query={"name": _qualified(cli, name), "type": kind})
    cli.out.rows(answer["answers"], RECORD_COLUMNS, name="data", empty=f"{answer['name']} has no {kind.upper()} records.")


@command(
    group,
    "set",
    examples=("formation dns set shop web", "formation dns set www.shop 192.0.2.10,2001:db8::10"),
)
def set_name(
    cli: Cli,
    name: Name,
    target: Annotated[str, typer.Argument(metavar="TARGET", help="Your VM or service, or IP addresses.")],
) -> None:
    """Point a name at a target.

    The first account to claim a DNS name owns it and all names below it.
    """
    from formation.core.event import ClaimMade
    from formation.core.model.dns_alias import alias_note, parse_alias

    alias, relative = parse_alias(target), _relative(cli, name)
    _check_top(cli, relative)
    cli.account.submit(ClaimMade(ttl_ms=0, note=alias_note(alias)), f"name/{relative}")
    whole = _qualified(cli, relative)
    if not cli.out.is_for_people:
        cli.out.record({"name": whole, "target": target}, (), name="name")
        return
    cli.out.line(f"{whole} points to {target}.")
    if alias.target:
        owner = own_id(cli)
        names = [each for each in cli.client.fetch(LIST_DNS_NAMES) if each["owner"] == owner and each["kind"] != "name"]
        if alias.target not in {each["name"].partition(".")[0] for each in names}:
            cli.out.hint(f"You have no VM or service named {target} yet. The name resolves once you do.")


@command(group, "remove", examples=("formation dns remove shop",), aliases=("rm", "delete"))
def remove_name(cli: Cli, name: Name) -> None:
    """Remove a DNS name."""
    from formation.core.event import ClaimReleased

    relative = _relative(cli, name)
    held = {claim["key"] for claim in cli.client.fetch(LIST_CLAIMS, query={"space": "name", "owner": own_id(cli)})}
    if relative not in held:
        raise NotFoundError(f"your account has no DNS name {relative}", hint="formation claim list --space name")
    cli.account.submit(ClaimReleased(), f"name/{relative}")
    if cli.out.is_for_people:
        cli.out.line(f"{relative} is removed.")
    else:
        cli.out.record({"name": _qualified(cli, relative), "removed": True}, (), name="name")


@command(group, "setup", examples=("sudo formation dns setup", "sudo formation dns setup --undo"), output=False)
def setup(
    cli: Cli,
    hosts: Annotated[bool, typer.Option("--hosts", help="Write the current names to /etc/hosts.")] = False,
    resolv_conf: Annotated[
        bool, typer.Option("--resolv-conf", help="Send all DNS queries to the node, through /etc/resolv.conf.")
    ] = False,
    undo: Annotated[bool, typer.Option("--undo", help="Revert this command's changes.")] = False,
) -> None:
    """Resolve cluster names on this machine.

    Configures the system resolver to query the node for them. A node that runs as root does this automatically where it can.
    """
    from formation.cli.offline import HostFiles

    if hosts + resolv_conf + undo > 1:
        raise UsageError("--hosts, --resolv-conf and --undo exclude each other", hint="formation dns setup --help")
    files = HostFiles()
    if undo:
        for line in files.undo() or ["Nothing to undo."]:
            cli.out.line(line)
        return
    server = cli.client.fetch(GET_DNS)
    places = [_parse_endpoint(text) for text in server["listen"]]
    if hosts:
        cli.out.line(files.use_hosts(_lines(cli.client.fetch(LIST_DNS_NAMES))))
    elif resolv_conf:
        cli.out.line(files.use_resolv_conf(places, forwards=bool(server["forward"])))
    elif not places:
        raise UnavailableError(f"the node's DNS server is off: {server['why_off']}", hint="set node.dns_listen")
    else:
        cli.out.line(files.use_resolver(suffix=server["suffix"], place=places[0]))


def _parse_endpoint(text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    return host.strip("[]"), int(port)


def _lines(names: list[DnsName]) -> list[str]:
    """Build the lines for /etc/hosts. A name with several VMs gets the address of the first healthy one."""
    lines = []
    for each in names:
        machines = sorted(each["machines"], key=lambda machine: not machine["is_well"])
        address = next(iter([*each["addresses"], *(machine["address"] for machine in machines)]), "")
        # /etc/hosts accepts only IP addresses, not host names.
        if address and (":" in address or address.rpartition(".")[2].isdigit()):
            lines.append(f"{address} {each['name']}")
    return lines


def _check_top(cli: Cli, relative: str) -> None:
    """Reject a name that would never resolve because its last label is reserved, unclaimed, or another account's."""
    top = relative.rpartition(".")[2]
    found = cli.client.fetch(GET_DNS_TOP, top)
    if found["is_reserved"]:
        raise UsageError(f"the name {top} is reserved by the cluster", hint="choose another name")
    if found["owner"] not in ("", own_id(cli)):
        raise ConflictError(f"{top} and the names below it belong to {found['owner']}", hint="choose another name")
    if not found["owner"] and top != relative:
        raise NotFoundError(
            f"the parent name {top} is not claimed",
            hint=f"claim it first: formation dns set {top} TARGET; or make it your handle",
        )


def _relative(cli: Cli, name: str) -> str:
    """Return the name in lower case without the cluster's suffix. Raises UsageError if a label is invalid."""
    relative = name.lower().rstrip(".").removesuffix("." + cli.client.fetch(GET_DNS)["suffix"])
    for label in relative.split("."):
        check_label(label, what="NAME")
    return relative


def _qualified(cli: Cli, name: str) -> str:
    """Append the cluster's suffix, unless the name already has it or is a reverse lookup."""
    suffix, text = cli.client.fetch(GET_DNS)["suffix"], name.rstrip(".")
    if not text:
        return suffix
    is_qualified = text.lower() == suffix or text.lower().endswith(("." + suffix, ".arpa"))
    return text if is_qualified else f"{text}.{suffix}"


def _addresses(each: DnsName) -> str:
    addresses = [*each["addresses"], *(machine["address"] for machine in each["machines"])]
    return ", ".join(dict.fromkeys(address for address in addresses if address))


def _ports(each: DnsName) -> str:
    """Format ports as GUEST/TRANSPORT=PUBLISHED for one VM, and without the published port for several."""
    machines = each["machines"]
    if len(machines) == 1:
        return ", ".join(f"{guest}/{transport}={host}" for guest, transport, host in machines[0]["ports"])
    return ", ".join(dict.fromkeys(f"{guest}/{transport}" for machine in machines for guest, transport, _ in machine["ports"]))


def _health(each: DnsName) -> str:
    machines = each["machines"]
    healthy_count = sum(machine["is_well"] for machine in machines)
    return f"{healthy_count} of {len(machines)}" if machines else ""
