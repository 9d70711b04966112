"""Gives an account the settings of its lost machine that it lacks. What is set in this cluster stays."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial

from msgspec.structs import asdict

from formation.api.accounts import LIST_CLAIMS
from formation.api.dns import ADD_DOMAIN, GET_INGRESS
from formation.api.home_address import GET_HOME_ADDRESS, SET_HOME_ADDRESS
from formation.api.host import ADD_DESTINATION, LIST_DESTINATIONS
from formation.api.vms import LIST_VMS
from formation.apps.backups.catalog import Source
from formation.apps.recovery.app_settings import put_missing_values
from formation.backup.target.location import Access
from formation.backup.target.record import SavedTarget
from formation.client.backups.targets import Targets
from formation.client.intents import Account, claim_node
from formation.core.errors import DeniedError, NotFoundError, UnavailableError
from formation.core.event import ClaimMade
from formation.core.model.recovery import ACCOUNT, Part
from formation.core.model.saved_settings import SavedDestination, SavedDomain, SavedSettings
from formation.core.model.vm_networks import device_key
from formation.core.model.workload.docker_names import project_names_key


@dataclass(frozen=True, slots=True)
class Setting:
    """One step of a recovery."""

    part: Part
    name: str
    details: str
    """What its owner confirms. It has no secret."""
    restore: Callable[[Account], object] = field(repr=False)
    """The cluster may have been taken over since the plan, so this takes a new connection."""
    is_possible: bool = True
    """Otherwise no backup has it, and `restore` only raises an error with the fix."""


def missing_settings(
    account: Account, saved: SavedSettings, saved_targets: Iterable[SavedTarget], source: Source
) -> Iterator[Setting]:
    """Yield the steps. Targets come after the other settings, because their first backups start at once."""
    if _missing_values(account, saved) or _missing_claims(account, saved):
        yield Setting(Part.SETTINGS, ACCOUNT, "networks, names and values", partial(_restore_names, saved))
    if saved.home_address and not _has_home_address(account):
        details = "this machine then answers at it on the LAN"
        yield Setting(Part.HOME_ADDRESS, saved.home_address, details, partial(_set_home_address, saved.home_address))
    present = _destination_names(account)
    for destination in (each for each in saved.destinations if each.name not in present):
        yield Setting(Part.DESTINATION, destination.name, "", partial(_add_destination, destination))
    present = {each["name"] for each in account.api.fetch(GET_INGRESS).get("domains", ())}
    for domain in (each for each in saved.domains if each.name not in present):
        details = "its DNS record then points to this machine" if domain.sets_address else ""
        yield Setting(Part.DOMAIN, domain.name, details, partial(_add_domain, domain))
    rows = [row for row in Targets(account.api, lambda: account.signer).list() if row["is_node_up"]]
    for target in saved_targets:
        access = source if target.has_record and isinstance(source, Access) else target.access
        if not any(row["name"] == target.name or row["location"] == access.location for row in rows):
            yield Setting(Part.TARGET, target.name, access.location, partial(_add_target, target, access))
    yield from _losses(account, saved)


def _losses(account: Account, saved: SavedSettings) -> Iterator[Setting]:
    def lost(part: Part, name: str, cause: str, hint: str) -> Setting:
        def refuse(_account: Account) -> None:
            raise NotFoundError(cause, hint=f"{hint}; to do without it: formation recover --forget")

        return Setting(part, name, cause, refuse, is_possible=False)

    keys = account.value_keys()
    for device in saved.devices:
        network, _, name = device.partition("/")
        if device_key(network, name) not in keys:
            hint = f"formation net invite {name} --network {network}"
            yield lost(Part.DEVICE, device, "its tunnel ended at the lost machine", hint)
    vm_names = {vm["spec"]["name"] for vm in account.api.fetch(LIST_VMS) if vm["owner"] == account.account_id}
    for name in (each for each in saved.other_vms if each not in vm_names):
        yield lost(Part.VM, name, "it belongs to no app, so no target has it", "import an export of it, or create it again")


def _missing_values(account: Account, saved: SavedSettings) -> dict[str, bytes]:
    """An app's names come back with the app."""
    present = account.value_keys()
    return {
        key: value for key, value in saved.values.items() if key not in present and not key.startswith(project_names_key(""))
    }


def _missing_claims(account: Account, saved: SavedSettings) -> dict[str, str]:
    present = {row["id"] for row in account.api.fetch(LIST_CLAIMS, query={"owner": account.account_id})}
    return {claim_id: note for claim_id, note in saved.claims.items() if claim_id not in present}


def _restore_names(saved: SavedSettings, account: Account) -> None:
    put_missing_values(account, _missing_values(account, saved))
    # A name may be below the account's handle.
    for claim_id, note in sorted(_missing_claims(account, saved).items()):
        account.submit(ClaimMade(ttl_ms=0, note=note), claim_id)


def _has_home_address(account: Account) -> bool:
    try:
        return bool(account.api.fetch(GET_HOME_ADDRESS, account.account_id)["address"])
    except DeniedError:
        # The account does not own the node yet.
        return False


def _set_home_address(address: str, account: Account) -> None:
    claim_node(account.api, account.signer)
    shown = account.api.post(SET_HOME_ADDRESS, account.account_id, body={"address": address})
    if not shown["holder"]:
        raise UnavailableError(shown["problem"] or "no machine holds it", hint=shown["hint"])


def _destination_names(account: Account) -> set[str]:
    try:
        return {row["name"] for row in account.api.fetch(LIST_DESTINATIONS, account.account_id)["destinations"]}
    except DeniedError:
        # The account does not own the node yet.
        return set()


def _add_destination(destination: SavedDestination, account: Account) -> None:
    claim_node(account.api, account.signer)
    body = {"url": destination.url, "is_heartbeat": destination.is_heartbeat}
    account.api.post(ADD_DESTINATION, account.account_id, body=body)


def _add_domain(domain: SavedDomain, account: Account) -> None:
    claim_node(account.api, account.signer)
    account.api.post(ADD_DOMAIN, account.account_id, body=asdict(domain))


def _add_target(target: SavedTarget, access: Access, account: Account) -> None:
    targets = Targets(account.api, lambda: account.signer)
    # An unplugged disk leaves its mount point, which must not become a target.
    targets.read(access)
    targets.add(
        target.name,
        access,
        create=False,
        verify_limit_bytes=target.verify_limit_bytes,
        away_s=target.away_s,
        drill_every_s=target.drill_every_s,
        **asdict(target.schedule),
    )
