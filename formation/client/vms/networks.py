"""Reads and writes an account's VM networks under their Docker names."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from formation.api.accounts import LIST_VALUES
from formation.client.intents import Account
from formation.client.node import Client
from formation.compose.network_table import NetworkTable
from formation.core.model.vm_networks import DEFAULT_NETWORK, KEY_PREFIX, Network, read_statement
from formation.core.model.workload.docker_names import NetworkNames, ProjectNames, network_names_key, read_names


def read_docker_names(api: Client, owner: str) -> tuple[NetworkTable, dict[str, ProjectNames]]:
    """Return an account's networks, and the names of each of its apps."""
    existing, networks, projects = {DEFAULT_NETWORK}, {}, {}
    for row in api.fetch(LIST_VALUES, query={"account": owner, "prefix": KEY_PREFIX, "level": "certified"}):
        key, value = row["key"], None if row["text"] is None else row["text"].encode()
        match read_names(key, value) or read_statement(owner, key, value):
            case Network(name=name):
                existing.add(name)
            case NetworkNames(names=names):
                networks[key.split("/")[1]] = names
            case ProjectNames() as project:
                projects[key.rpartition("/")[2]] = project
    return NetworkTable(existing=frozenset(existing), docker_names=networks), projects


def name_network(account: Account, network: str, docker_names: Iterable[str]) -> None:
    """Record a network's Docker names. Do this before creating it, so that no other name can take it."""
    account.put(network_names_key(network), msgspec.json.encode(NetworkNames(names=tuple(docker_names))))
