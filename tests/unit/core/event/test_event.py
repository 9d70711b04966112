from __future__ import annotations

import pytest

from formation.core.errors import DecodeError
from formation.core.event import (
    BODY_SIZE_MAX_BYTES,
    EVENT_BY_VERB,
    EVENT_TYPES,
    CopyReported,
    Effect,
    Event,
    ImageBuilt,
    LanReported,
    VmDeleted,
    VmDesired,
    VmFitted,
    VmRequested,
    VmUsed,
    Writer,
    event_body,
    event_fields,
    parse_event,
)
from formation.core.event.jobs import VmExited
from formation.core.event.sleep import VmSlept
from formation.core.event.updates import LocalPortsLeased
from formation.core.event.vm_status import HolderEvent
from formation.core.spec import Desired, PortMap, Resources


def test_event_round_trips() -> None:
    event = ImageBuilt(
        name="hello", size_bytes=1, built_by="n", resources=Resources(vcpus=1, memory_mib=2, disk_gib=3), expose=((80, "tcp"),)
    )
    assert parse_event("image.built", event_body(event)) == event


def test_an_event_without_fields_is_an_empty_map() -> None:
    assert event_body(VmDeleted()) == b"\xa0"
    assert parse_event("vm.deleted", b"\xa0") == VmDeleted()


@pytest.mark.parametrize("verb", ["", "vm.exploded", "VM.DELETED", "vm.deleted\n", "x" * 10_000])
def test_unknown_verb_is_rejected_with_a_short_message(verb: str) -> None:
    with pytest.raises(DecodeError, match=r"^unknown verb ") as caught:
        parse_event(verb, b"\xa0")
    assert len(caught.value.message) < 80


def test_oversized_body_is_rejected_before_decoding() -> None:
    """Larger values belong in a blob."""
    with pytest.raises(DecodeError, match=rf"^vm.deleted: body of {BODY_SIZE_MAX_BYTES + 1} bytes exceeds the limit of"):
        parse_event("vm.deleted", bytes(BODY_SIZE_MAX_BYTES + 1))


@pytest.mark.parametrize("body", [b"", b"\x80", b"\xa0\x00", bytes.fromhex("a1616100"), b"\xf6"])
def test_body_that_does_not_match_the_verb_is_rejected(body: bytes) -> None:
    with pytest.raises(DecodeError, match=r"^vm\.deleted: "):
        parse_event("vm.deleted", body)


def test_fields_are_plain_values() -> None:
    """Each field is one register: enums become strings, structs become lists and maps, and tuples stay."""
    event = VmRequested(
        name="web",
        image="i",
        image_name="n",
        vcpus=1,
        memory_mib=2,
        disk_gib=3,
        publish=(PortMap(80, "tcp", 0),),
        env={"A": "b"},
    )
    assert event_fields(event) == {
        "name": "web",
        "image": "i",
        "image_name": "n",
        "vcpus": 1,
        "memory_mib": 2,
        "disk_gib": 3,
        "publish": ([80, "tcp", 0],),
        "networks": ("default",),
        "expose": (),
        "env": {"A": "b"},
        "volumes": (),
        "shares": (),
        "health": None,
        "failover_s": 300,
        "restart": "on-failure",
        "require": {},
        "apart": "",
        "spread": "",
        "gpus": {},
        "cpu_pin": False,
        "replica": 0,
        "scaling": None,
        "source": "",
        "secrets": "",
        "desired": "running",
        "generation": 0,
    }
    assert event_fields(VmDesired(desired=Desired.STOPPED, generation=3)) == {
        "desired": "stopped",
        "generation": 3,
        "boot_generation": 0,
        "restore": "",
    }


@pytest.mark.parametrize("cls", EVENT_TYPES)
def test_each_event_class_declares_its_metadata(cls: type[Event]) -> None:
    assert EVENT_BY_VERB[cls.verb] is cls
    assert cls.topic
    assert cls.record
    assert isinstance(cls.effect, Effect)
    assert isinstance(cls.writer, Writer)
    assert cls.__doc__


@pytest.mark.parametrize("cls", EVENT_TYPES)
def test_only_holder_events_have_a_phase(cls: type[Event]) -> None:
    """A phase is part of the status, which only the lease holder reports. Hot-plug and usage events have none."""
    assert issubclass(cls, HolderEvent) == (cls.writer is Writer.HOLDER)
    phaseless = (VmFitted, VmUsed, CopyReported, LocalPortsLeased, LanReported, VmExited, VmSlept)
    assert (cls.phase is not None) == (issubclass(cls, HolderEvent) and cls not in phaseless)
