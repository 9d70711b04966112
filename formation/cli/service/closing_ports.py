"""Says what the restart of this machine's node interrupts: some ports of apps, and data that is still arriving."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING

from formation.cli.framework.context import Cli
from formation.core.errors import FormationError
from formation.core.own_names import own_name
from formation.core.units import format_names

if TYPE_CHECKING:
    from formation.api.apps import NodePort

# A range has up to 1,024 ports.
_NAMED_COUNT_MAX = 8


def warn_of_restart(cli: Cli) -> None:
    """Ask the running node. If none responds, it has no such port open."""
    from formation.api.apps import GET_NODE_PORTS

    with suppress(FormationError):
        if not cli.is_remote and (names := closing_ports(cli.client.fetch(GET_NODE_PORTS)["ports"])):
            cli.out.warn(f"these ports close until the node is back: {format_names(names, count_max=_NAMED_COUNT_MAX)}")
    if has_arriving_data(cli):
        cli.out.warn("data is still being restored here, and the VMs that use it pause until the node has restarted")


def has_arriving_data(cli: Cli) -> bool:
    """Whether a VM of this machine uses a disk that is still being restored."""
    from formation.backup.incomplete_disk import RECORDS_FOLDER

    return any((cli.path("node.data_dir") / "vms" / RECORDS_FOLDER).glob("*.json"))


def closing_ports(ports: Iterable[NodePort]) -> list[str]:
    """Name them. Before an upgrade, the node may be one that does not say, and whose kernel serves no forwarded port."""

    def closes(port: NodePort) -> bool:
        is_forwarded = bool(port.get("bound_address")) or not port["is_here"]
        return port.get("needs_process", is_forwarded and not port["problem"])

    return sorted({f"{each['port']}/{each['transport']} of {own_name(each['app'])}" for each in ports if closes(each)})
