"""Gives an account the settings of its lost machine that it lacks. What is set in this cluster stays."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial

from msgspec.structs import asdict

from formation.api.accounts import LIST_CLAIMS
from formation.api.dns import ADD_DOMAIN, GET_INGRESS
from formation.api.host import ADD_DESTINATION, LIST_DESTINATIONS
from formation.apps.backups.catalog import Source
from formation.apps.recovery.app_settings import put_missing_values, value_keys
from formation.backup.target.location import Access
from formation.backup.target.record import SavedTarget
from formation.client.backups.targets import Targets
from formation.client.intents import Account, claim_node
from formation.core.errors import DeniedError
from formation.core.event import ClaimMade
from formation.core.model.recovery import ACCOUNT, Part
from formation.core.model.saved_settings import SavedDestination, SavedDomain, SavedSettings
from formation.core.model.workload.docker_names import project_names_key
from formation.core.units import format_count


@dataclass(frozen=True, slots=True)
class Setting:
    """One step of a recovery."""

    part: Part
    name: str
    details: str
    """What its owner confirms. It has no secret."""
    restore: Callable[[], object] = field(repr=False)


def missing_settings(
    account: Account, saved: SavedSettings, saved_targets: Iterable[SavedTarget], source: Source
) -> Iterator[Setting]:
    """Yield the steps. Targets come last, because their first backups start at once."""
    if _missing_values(account, saved) or _missing_claims(account, saved):
        yield Setting(Part.SETTINGS, ACCOUNT, "networks, names and values", partial(_restore_names, account, saved))
    present = _destination_names(account)
    for destination in (each for each in saved.destinations if each.name not in present):
        yield Setting(Part.DESTINATION, destination.name, "", partial(_add_destination, account, destination))
    present = {each["name"] for each in account.api.fetch(GET_INGRESS).get("domains", ())}
    for domain in (each for each in saved.domains if each.name not in present):
        details = "its DNS record then points to this machine" if domain.sets_address else ""
        yield Setting(Part.DOMAIN, domain.name, details, partial(_add_domain, account, domain))
    targets = Targets(account.api, lambda: account.signer)
    rows = [row for row in targets.list() if row["is_node_up"]]
    for target in saved_targets:
        access = source if target.has_record and isinstance(source, Access) else target.access
        if not any(row["name"] == target.name or row["location"] == access.location for row in rows):
            yield Setting(Part.TARGET, target.name, access.location, partial(_add_target, targets, target, access))


def losses_of(saved: SavedSettings) -> Iterator[tuple[str, str]]:
    """Yield what no backup has, each with its fix."""
    for device in saved.devices:
        network, _, name = device.partition("/")
        yield f"the device {name} of network {network} is not paired with this machine", "formation net device --help"
    for name in saved.other_vms:
        yield f"the VM {name} belongs to no app, so no target has it", "import an export of it, or create it again"
    if saved.omitted_count:
        yield f"{format_count(saved.omitted_count, 'large value')} did not fit in the backup", "formation value --help"


def _missing_values(account: Account, saved: SavedSettings) -> dict[str, bytes]:
    """An app's names come back with the app."""
    present = value_keys(account)
    return {
        key: value for key, value in saved.values.items() if key not in present and not key.startswith(project_names_key(""))
    }


def _missing_claims(account: Account, saved: SavedSettings) -> dict[str, str]:
    present = {row["id"] for row in account.api.fetch(LIST_CLAIMS, query={"owner": account.account_id})}
    return {claim_id: note for claim_id, note in saved.claims.items() if claim_id not in present}


def _restore_names(account: Account, saved: SavedSettings) -> None:
    put_missing_values(account, _missing_values(account, saved))
    # A name may be below the account's handle.
    for claim_id, note in sorted(_missing_claims(account, saved).items()):
        account.submit(ClaimMade(ttl_ms=0, note=note), claim_id)


def _destination_names(account: Account) -> set[str]:
    try:
        return {row["name"] for row in account.api.fetch(LIST_DESTINATIONS, account.account_id)["destinations"]}
    except DeniedError:
        # The account does not own the node yet.
        return set()


def _add_destination(account: Account, destination: SavedDestination) -> None:
    claim_node(account.api, account.signer)
    body = {"url": destination.url, "is_heartbeat": destination.is_heartbeat}
    account.api.post(ADD_DESTINATION, account.account_id, body=body)


def _add_domain(account: Account, domain: SavedDomain) -> None:
    claim_node(account.api, account.signer)
    account.api.post(ADD_DOMAIN, account.account_id, body=asdict(domain))


def _add_target(targets: Targets, target: SavedTarget, access: Access) -> None:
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
