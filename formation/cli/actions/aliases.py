"""Writes the network aliases of a VM or service."""

from __future__ import annotations

from collections.abc import Iterable

from formation.cli.actions.lookup import own_id
from formation.cli.framework.context import Cli
from formation.core.model.vm_networks import Aliases, Network


def put_aliases(cli: Cli, target: str, names: tuple[str, ...], *, networks: Iterable[str]) -> None:
    """Replace the aliases of a VM id or a service name in these networks. Does nothing without names."""
    for network in networks if names else ():
        entry = Aliases(Network(own_id(cli), network), target, names)
        cli.account.put(entry.key, entry.value)
