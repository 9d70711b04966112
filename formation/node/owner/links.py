"""The address at which an owner's paired devices reach a dashboard. Each of the owner's nodes knows it, as any may notify."""

from __future__ import annotations

from formation.node.owner.entries import Kind
from formation.node.owner.settings import OwnerSettings

_KIND = Kind.DASHBOARD


async def set_dashboard_address(owners: OwnerSettings, account: str, address: str) -> None:
    """Record this node's address, or with "" that it has none."""
    if owners.get(account, _KIND).get(owners.node_id, b"") != address.encode():
        await owners.note(account, _KIND, {owners.node_id: address.encode() or None})


def dashboard_address(owners: OwnerSettings, account: str, reachable: list[str]) -> str:
    """Return the address of the first of these nodes that has one, or ""."""
    addresses = owners.get(account, _KIND)
    return next((addresses[node_id].decode(errors="replace") for node_id in reachable if node_id in addresses), "")
