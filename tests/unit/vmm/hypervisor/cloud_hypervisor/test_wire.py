"""Parsing of Cloud Hypervisor's events and errors, including split and damaged input."""

from __future__ import annotations

import json

import pytest

from formation.vmm.hypervisor.cloud_hypervisor.wire import (
    EVENT_SIZE_MAX_BYTES,
    EventDecoder,
    Refusal,
    causes_of,
    describe_causes,
    is_supported,
    printed_causes,
    printed_errors,
    refusal,
)


def event(name: str, properties: dict[str, str] | None = None) -> bytes:
    source, _, kind = name.partition(".")
    stamp = {"secs": 1, "nanos": 2}
    return json.dumps({"timestamp": stamp, "source": source, "event": kind, "properties": properties}, indent=2).encode()


EVENTS = (event("vm.booting"), event("virtio-device.activated", {"id": "}\n{ __rng"}), event("vm.booted"))
NAMES = ["vm.booting", "virtio-device.activated", "vm.booted"]


@pytest.mark.parametrize("between", [b"", b"\n", b"\n\n"])
@pytest.mark.parametrize("size", [1, 7, 100, 10_000])
def test_events_are_decoded_with_any_separator_and_split(between: bytes, size: int) -> None:
    stream = between.join((*EVENTS, b""))
    decoder = EventDecoder()
    found = [each for start in range(0, len(stream), size) for each in decoder.feed(stream[start : start + size])]
    assert [each.name for each in found] == NAMES
    assert found[1].properties == {"id": "}\n{ __rng"}


def test_decoder_recovers_after_lost_bytes() -> None:
    """A full pipe can leave half an event."""
    for cut in range(1, len(EVENTS[0])):
        names = [each.name for each in EventDecoder().feed(EVENTS[0][:cut] + b"\n\n" + EVENTS[1] + b"\n\n" + EVENTS[2])]
        assert names[-1] == "vm.booted", cut
        assert [each.name for each in EventDecoder().feed(EVENTS[0][cut:] + b"\n\n" + EVENTS[2])][-1] == "vm.booted"


def test_decoder_buffer_is_bounded() -> None:
    """A compromised hypervisor must not exhaust the node's memory."""
    decoder = EventDecoder()
    for _ in range(4):
        assert decoder.feed(b"{" * EVENT_SIZE_MAX_BYTES) == []
    assert len(decoder._buffer) <= EVENT_SIZE_MAX_BYTES
    assert [each.name for each in decoder.feed(b"\n}\n" + EVENTS[0])] == ["vm.booting"]
    assert decoder.feed(b'\n[1]\n}{"source": 1}\n}\n\xff\n}') == []


def test_causes_are_parsed_and_sanitized() -> None:
    """They are an array since v48, text before that, and an object if the HTTP library reports them."""
    assert causes_of(b'["Error from API","VM is not running"]') == ("Error from API", "VM is not running")
    assert causes_of(b"Error from API: \x1b[31mred") == ("Error from API:  [31mred",)
    assert causes_of(b'{ "error": "Invalid\nrequest" }') == ('{ "error": "Invalid request" }',)
    assert causes_of(b'{"error":"Too long"}') == ("Too long",)
    assert causes_of(b"") == causes_of(b"3") == causes_of(b"[1, null]") == ()


def test_errors_are_classified_by_operation_and_cause() -> None:
    """The status codes in Cloud Hypervisor's OpenAPI file are not reliable."""
    paused = ("Error from API", "Invalid transition: InvalidStateTransition(Paused, Paused)")
    assert refusal("vm.pause", 500, paused) is Refusal.ALREADY
    assert refusal("vm.snapshot", 500, paused) is Refusal.FAILED
    assert refusal("vm.pause", 500, ("invalid VM state transition: Paused to Paused",)) is Refusal.ALREADY
    assert refusal("vm.pause", 500, ("VM is not running",)) is Refusal.NOT_RUNNING
    assert refusal("vm.info", 404, ("VM is not created",)) is Refusal.NOT_RUNNING
    assert refusal("vm.resize", 429, ()) is Refusal.BUSY
    assert refusal("vm.add-disk", 409, ("Identifier data is not unique",)) is Refusal.ALREADY
    assert refusal("vm.boot", 500, ("Cannot open kernel file",)) is Refusal.FAILED


def test_version_52_is_the_oldest_supported() -> None:
    """It is the first that distinguishes a guest's shutdown from its own exit."""
    assert not is_supported("51.1")
    assert is_supported("52.0")
    assert is_supported("100.0.1")


@pytest.mark.parametrize(
    ("causes", "text"),
    [
        ((), ""),
        (("Error from API", "Cannot open kernel file", "No such file"), "Cannot open kernel file: No such file"),
        (("Cannot load", "Loader: Invalid bzImage", "Invalid bzImage"), "Cannot load: Loader: Invalid bzImage"),
        (("x" * 300, "Cannot open", "No such file"), "Cannot open: No such file"),
    ],
)
def test_causes_are_joined_without_repeats_and_keep_the_root_cause(causes: tuple[str, ...], text: str) -> None:
    assert describe_causes(causes) == text


def test_causes_are_read_from_the_output_of_a_failed_process() -> None:
    stderr = "Error: Cloud Hypervisor exited with the following chain of errors:\n  0: No KVM\n  1: No\x1bfile\n"
    assert printed_causes(stderr) == ("No KVM", "No file")
    assert printed_causes("thread 'vmm' panicked") == ()


def test_warnings_are_not_given_as_the_cause_of_a_failure() -> None:
    warning = "cloud-hypervisor:   5.900446s: <vcpu0> WARN:vmm/src/cpu.rs:268 -- Kernel lacks CONFIG_SCHED_CORE support\n"
    error = "cloud-hypervisor:   9.103703s: <vmm> ERROR:virtio-devices/src/block.rs:1032 -- Can't get Write lock for a\n"
    assert printed_errors(warning + error + warning) == error
    assert printed_errors(f"{warning}Error: …\n  0: No KVM\n  1: No file\n") == "No KVM: No file"
