"""Turns the name of a network as the user has typed it into its name in the account."""

from __future__ import annotations

from formation.cli.actions.lookup import own_id
from formation.cli.framework.context import Cli
from formation.client.vms.networks import read_docker_names
from formation.compose.names import is_converted_network_name, slug
from formation.compose.network_table import NetworkTable
from formation.core.model.workload.docker_names import check_docker_network_name


def network_table(cli: Cli, account: str = "") -> NetworkTable:
    """Return the networks of an account, by default the user's."""
    return read_docker_names(cli.client, account or own_id(cli))[0]


def resolve_network(cli: Cli, typed: str, *, account: str = "") -> str:
    """Return a network's name in the account, or the one that `net create` would give it."""
    table = network_table(cli, account)
    return table.find(typed) or choose_network(table, typed)


def choose_network(table: NetworkTable, typed: str) -> str:
    """Return the name in the account for `net create`. Scripts for earlier releases give it a converted name."""
    check_docker_network_name(typed, what="NETWORK")
    is_of_app = slug(table.shown(typed)) == f"{typed}-default"
    return typed if is_converted_network_name(typed) and not is_of_app else table.choose(typed)
