"""Finds VMs, nodes and accounts by the names that users type."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, cast

from formation.api.accounts import LIST_CLAIMS
from formation.api.images import GET_IMAGE
from formation.api.node import LIST_NODES
from formation.api.vms import ShownVm
from formation.cli.framework.context import Cli
from formation.client.vms import lookup
from formation.client.vms.condition import running_digest
from formation.core.errors import FormationError, NotFoundError, UsageError
from formation.core.model.images.origin import origin_of

if TYPE_CHECKING:
    from formation.client.copies.resolver import Resolver


def find_vm(cli: Cli, wanted: str) -> ShownVm:
    """Look up a VM by name, id or id prefix."""
    return lookup.find_vm(cli.client, wanted, lambda: own_account(cli).get("account"))


def resolver_of(cli: Cli, *, needs_key: bool = False) -> Resolver:
    """Return what resolves the user's names of backups and points."""
    from formation.client.copies.resolver import Resolver

    return Resolver(cli.client, own_id(cli) if needs_key else own_account(cli).get("account", ""))


def find_guest(cli: Cli, wanted: str) -> ShownVm:
    """Look up a VM that will receive input, which another account's VM must not get by its name."""
    return lookup.find_vm(cli.client, wanted, lambda: own_account(cli).get("account"), is_own_name=True)


def find_vms(cli: Cli, wanted: Iterable[str]) -> list[ShownVm]:
    """Look up VMs and the replicas of services."""
    return lookup.find_vms(cli.client, wanted, lambda: own_account(cli).get("account"))


def find_replicas(cli: Cli, service: str) -> list[ShownVm]:
    """Return a service's replicas by number, if any."""
    return lookup.find_replicas(cli.client, service, lambda: own_id(cli))


def node_names(cli: Cli) -> dict[str, str]:
    """Map each node id to the node's name."""
    return {node["node_id"]: node["name"] for node in cli.client.fetch(LIST_NODES)}


def find_node_id(cli: Cli, wanted: str) -> str:
    """Resolve a node's name, id or id prefix; empty if `wanted` is."""
    from formation.core.ids import pick_by_name_or_prefix

    return pick_by_name_or_prefix(wanted, candidates=node_names(cli).items(), what="node") if wanted else ""


def with_image(cli: Cli, vm: ShownVm) -> ShownVm:
    """Add the digest and builders of a VM's image under `image`. The record is unchanged if the node cannot tell them."""
    try:
        image = cli.client.fetch(GET_IMAGE, running_digest(vm["spec"]), query=own_account(cli))
    except FormationError:
        return vm
    return cast("ShownVm", {**vm, "image": origin_of(image)}) if "builders" in image else vm


def own_account(cli: Cli) -> dict[str, str]:
    """Return the query parameter that selects the caller's builds and tags; empty without a usable key."""
    try:
        return {"account": own_id(cli)}
    except (NotFoundError, UsageError):
        return {}


def own_id(cli: Cli) -> str:
    """Return the configured account's id. Raises NotFoundError or UsageError if there is no usable key."""
    return cli.keystore.account_id()


def find_account(cli: Cli, wanted: str | None) -> str:
    """Resolve an account id or handle to an id; None means the caller. Raises NotFoundError for an unknown handle."""
    if wanted is None:
        return own_id(cli)
    if wanted.startswith("did:key:"):
        return wanted
    for claim in cli.client.fetch(LIST_CLAIMS, query={"space": "handle"}):
        if claim["key"] == wanted:
            return claim["owner"]
    raise NotFoundError(
        f"no account has the handle {wanted!r}", hint="give the account id, which its owner gets from: formation account show"
    )
