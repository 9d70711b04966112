"""Released events never change, so older nodes read them identically. A new event waits until all nodes support it."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable
from typing import Any

import msgspec

from formation import __version__
from formation.client.vm_request import request_like
from formation.core.event import (
    EVENT_TYPES,
    Event,
    InvitationIssued,
    VmDeleted,
    VmRedefined,
    VmRenamed,
    event_body,
    parse_event,
)
from formation.core.model.workload.guest import BoundMount, GuestOptions
from formation.core.model.workload.host.on_host import OnHost
from formation.core.model.workload.sizing import Sizing
from formation.core.spec import VmSpec, definition_of
from formation.releases import release_of

FORMS = {
    "": "1457833a0c2cd94e",
    "0.2.0": "08c8548ed816aeb4",
    "0.3.0": "c34dcdf9c57527f2",
    "0.4.0": "776caa1a545f9cf4",
    "0.5.0": "de1c6aad125118c5",
}
"""Digest of the events that each version introduced. Never change the entry of a released version."""
LATER_FIELDS = (
    *("sizing", "Sizing", "is_growing", "is_root_growing", "bound", "BoundMount", "ulimits", "maintenance_generation"),
    *("dial", "architecture", "other_images", "retains_disks", "keeps_volumes", "sets_layout", "amends"),
    *("is_app_vm", "runs_in", "runs_in_id", "container", "ContainerOptions", "further_disks", "only_volumes", "root_of"),
    *("clone_of", "is_sealed", "is_offline", "source_name", "discards_point"),
    *("LanOptions", "LanLink", "LoopbackPort", "RelayedPorts", "NasMount", "NasVolume", "SerialDevice"),
    *("on_host", "OnHost", "HostDevice", "HostMount"),
)
"""Fields that were added to released events, and their types. An event that sets one needs a newer release."""


def form_of(events: Iterable[type[Event]]) -> str:
    """Return a digest of the events' fields, types and bounds, ignoring descriptions."""

    def bare(schema: dict[str, Any]) -> dict[str, Any]:
        return {key: value for key, value in schema.items() if key not in ("description", *LATER_FIELDS)}

    schemas = json.loads(msgspec.json.encode({event.verb: msgspec.json.schema(event) for event in events}), object_hook=bare)
    return hashlib.sha256(json.dumps(schemas, sort_keys=True).encode()).hexdigest()[:16]


def test_released_events_are_unchanged() -> None:
    """No event may require a future version, because no node could write it."""
    found = {since: form_of(e for e in EVENT_TYPES if e.since == since) for since in {event.since for event in EVENT_TYPES}}
    assert found == FORMS, "older nodes would ignore the changed event: add a new event with `since` and a new version instead"
    assert max(map(release_of, found)) <= release_of(__version__)


def test_a_later_field_is_encoded_only_if_the_event_needs_its_release() -> None:
    spec = VmSpec(name="web", image="sha256:" + "0" * 64, image_name="", vcpus=1, memory_mib=256, disk_gib=1, sleep_after_s=1)
    for each, release in ((spec, "0.2.0"), (msgspec.structs.replace(spec, sizing=Sizing()), "0.3.0")):
        for event in (request_like(each), VmRedefined(definition=definition_of(each))):
            assert (event.needed_release, b"sizing" in event_body(event)) == (release, release == "0.3.0")
            assert parse_event(event.verb, event_body(event)) == event


def test_a_later_guest_option_needs_its_release() -> None:
    spec = VmSpec(name="web", image="sha256:" + "0" * 64, image_name="", vcpus=1, memory_mib=256, disk_gib=1)
    for bound, release in ((msgspec.UNSET, "0.2.0"), ((BoundMount(source="/a", path="/b"),), "0.3.0")):
        each = msgspec.structs.replace(spec, guest=GuestOptions(hostname="web", bound=bound))
        for event in (request_like(each), VmRedefined(definition=definition_of(each))):
            assert (event.needed_release, b"bound" in event_body(event)) == (release, release == "0.3.0")


def test_ulimits_need_their_release() -> None:
    spec = VmSpec(name="web", image="sha256:" + "0" * 64, image_name="", vcpus=1, memory_mib=256, disk_gib=1)
    assert request_like(msgspec.structs.replace(spec, guest=GuestOptions(ulimits=(("core", 0, 0),)))).needed_release == "0.3.0"
    for count, is_new in ((8, False), (9, True)):
        request = request_like(msgspec.structs.replace(spec, networks=tuple(f"n{number}" for number in range(count))))
        assert (request.needed_release == "0.4.0") is is_new


def test_an_app_on_the_host_needs_its_release() -> None:
    spec = VmSpec(name="web", image="sha256:" + "0" * 64, image_name="", vcpus=1, memory_mib=256, disk_gib=1)
    for on_host, release in ((msgspec.UNSET, "0.2.0"), (OnHost(), "0.5.0")):
        each = msgspec.structs.replace(spec, guest=GuestOptions(hostname="web", on_host=on_host))
        for event in (request_like(each), VmRedefined(definition=definition_of(each))):
            assert (event.needed_release, b"on_host" in event_body(event)) == (release, release == "0.5.0")


def test_a_dial_address_needs_its_release() -> None:
    for dial, release in ((msgspec.UNSET, "0.2.0"), ("/ip4/192.0.2.1/tcp/4700", "0.3.0")):
        event = InvitationIssued(expires_ms=1, is_voter=False, account="", signature=b"", dial=dial)
        assert (event.needed_release, b"dial" in event_body(event)) == (release, release == "0.3.0")


def test_only_a_deletion_that_retains_the_disks_needs_its_release() -> None:
    assert (VmDeleted().needed_release, event_body(VmDeleted())) == ("", b"\xa0")
    assert VmDeleted(retains_disks=True).needed_release == "0.3.0"


def test_digest_detects_an_added_field_with_a_default() -> None:
    same = msgspec.defstruct("VmRenamed", [], bases=(VmRenamed,))
    grown = msgspec.defstruct("VmRenamed", [("why", str, "")], bases=(VmRenamed,))
    assert issubclass(same, Event)
    assert issubclass(grown, Event)
    assert form_of([same]) == form_of([VmRenamed]) != form_of([grown])
