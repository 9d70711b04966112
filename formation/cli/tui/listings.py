"""The full-screen lists. Each is fetched only while visible, and uses the columns of the matching CLI command."""

from __future__ import annotations

from collections.abc import Sequence

from formation.api.cluster import LIST_PEERS
from formation.api.images import LIST_IMAGES
from formation.api.mesh import GET_MESH, MeshStatus
from formation.api.network import LIST_NETWORKS
from formation.api.state import GET_STATE
from formation.cli.cluster.peer import LIST_COLUMNS
from formation.cli.cluster.state import LANE_COLUMNS, STATE_FIELDS
from formation.cli.framework.output import Column, Shown, record_lines
from formation.cli.images.show import image_columns
from formation.cli.net.networks import NETWORK_COLUMNS
from formation.cli.tui.model import Listing, Pane
from formation.client.node import Client
from formation.core.errors import FormationError


def fetch_listing(client: Client, pane: Pane, account_id: str) -> Listing:
    """Fetch a pane's rows, or the error to show instead. Other panes get an empty listing."""
    try:
        match pane:
            case Pane.IMAGES:
                return _listing(client.fetch(LIST_IMAGES), image_columns(account_id))
            case Pane.NETWORKS:
                rows = client.fetch(LIST_NETWORKS, query={"account": account_id}) if account_id else []
                return _listing(rows, NETWORK_COLUMNS, [_mesh_line(client.fetch(GET_MESH))])
            case Pane.PEERS:
                return _listing(client.fetch(LIST_PEERS), [column for column in LIST_COLUMNS if not column.whole])
            case Pane.LANES:
                state = client.fetch(GET_STATE)
                return _listing(state["lanes"], LANE_COLUMNS, record_lines(state, STATE_FIELDS, color=False))
    except FormationError as error:
        return Listing(head=(error.message,))
    return Listing()


def _listing(rows: Sequence[Shown], columns: Sequence[Column[Shown]], head: Sequence[str] = ()) -> Listing:
    shown = [column for column in columns if not column.wide]
    return Listing(
        head=tuple(head),
        titles=tuple(column.title for column in shown),
        rows=tuple({"cells": tuple(column.text(row) or "-" for column in shown), "whole": row} for row in rows),
    )


def _mesh_line(mesh: MeshStatus) -> str:
    if not mesh["is_joined"]:
        return f"Mesh  {mesh['lack'] or 'disabled on this node'}"
    return "Mesh  " + (", ".join(f"{peer['name']}: {peer['way'] or 'no path'}" for peer in mesh["peers"]) or "no other nodes")
