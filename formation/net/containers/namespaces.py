"""Assigns the containers of an app VM to network namespaces. No I/O.

A namespace's number is the last byte of its private address on the user-mode network. The guest records the assignment, so it
survives a migration. A new container prefers a number that depends on its name, so a reboot rarely changes an address.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple
from zlib import crc32

from formation.core.spec import VmRecord
from formation.core.spec.lan import is_on_host_network

PRIVATE_RANGE = "10.0.2.128/25"
NUMBERS = range(128, 255)
HOST_NUMBER = NUMBERS[-1]
"""The namespace of all containers with `network_mode: host`. The first of them owns it."""


class Membership(NamedTuple):
    """A container's namespace."""

    number: int
    is_owner: bool
    """False if the container uses another's."""


def private_address(number: int) -> str:
    """Return a namespace's address on the user-mode network."""
    return f"10.0.2.{number}"


def network_of(record: VmRecord) -> str:
    """Return the name of the container whose namespace this one uses; empty if it has its own."""
    guest = record.spec.guest
    return guest.container.network_of if guest and guest.container else ""


def assign_namespaces(
    containers: Sequence[VmRecord], previous: Mapping[str, Membership], *, deleted: Collection[str] = ()
) -> dict[str, Membership]:
    """Return each container's namespace by id. A new one that names an unknown container gets none.

    Args:
      deleted: the ids of further containers, which have lost their records but may still run.
    """
    by_name = {each.spec.name: each for each in containers}
    owner_ids = {each.vm_id: _owner_id(each, by_name) for each in containers}
    on_host = [each.vm_id for each in containers if is_on_host_network(each.spec)]
    owners = [each for each in containers if not network_of(each) and each.vm_id not in on_host]
    own = {vm_id: each for vm_id, each in previous.items() if each.is_owner and each.number != HOST_NUMBER}
    found = {each.vm_id: own[each.vm_id] for each in owners if each.vm_id in own}
    found |= {vm_id: Membership(HOST_NUMBER, is_owner=vm_id == on_host[0]) for vm_id in on_host}
    kept = {vm_id: previous[vm_id].number for vm_id in (*owner_ids, *deleted) if vm_id in previous}
    for owner in (each for each in owners if each.vm_id not in found):
        owned = {HOST_NUMBER, *(each.number for each in found.values())}
        # A replaced owner finds the containers that still run in its predecessor's namespace.
        inherited = [kept[vm_id] for vm_id in kept if owner_ids.get(vm_id) == owner.vm_id and kept[vm_id] not in owned]
        if candidates := inherited or _free_numbers(owner.spec.name, {*owned, *kept.values()}):
            found[owner.vm_id] = Membership(candidates[0], is_owner=True)
    owned = {each.number for each in found.values()}
    for vm_id in (each for each in (*owner_ids, *deleted) if each not in found):
        if (owner_id := owner_ids.get(vm_id, "")) in found:
            found[vm_id] = Membership(found[owner_id].number, is_owner=False)
        elif vm_id in kept:
            found[vm_id] = Membership(kept[vm_id], is_owner=previous[vm_id].is_owner and kept[vm_id] not in owned)
    return found


def _owner_id(record: VmRecord, by_name: Mapping[str, VmRecord]) -> str:
    """Follow `network_of` to its end; empty for an unknown name or a cycle."""
    for _ in by_name:
        if not (name := network_of(record)):
            return record.vm_id
        record = by_name.get(name, record)
    return ""


def _free_numbers(name: str, taken: Collection[int]) -> list[int]:
    start = crc32(name.encode()) % len(NUMBERS)
    return [number for number in (*NUMBERS[start:], *NUMBERS[:start]) if number not in taken]
