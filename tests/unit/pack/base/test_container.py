"""The restrictions that the host gives a container."""

import struct

import pytest

from formation.core.errors import UsageError
from formation.core.linux.architecture import ARCHITECTURES
from formation.core.model.workload.container import ContainerOptions
from formation.pack.guest.container.oci import CAPABILITIES, capabilities_of
from formation.pack.guest.container.seccomp import seccomp_filter

DEFAULT = capabilities_of(ContainerOptions())


@pytest.mark.parametrize(
    ("added", "dropped", "expected"),
    [
        (("NET_ADMIN",), ("MKNOD",), (DEFAULT - {"MKNOD"}) | {"NET_ADMIN"}),
        (("CHOWN",), ("ALL",), {"CHOWN"}),
        (("ALL",), ("CHOWN",), set(CAPABILITIES) - {"CHOWN"}),
    ],
)
def test_capabilities_follow_dockers_rules(added, dropped, expected):
    assert capabilities_of(ContainerOptions(added_capabilities=added, dropped_capabilities=dropped)) == expected


def test_an_unknown_capability_is_named():
    with pytest.raises(UsageError, match="FLY is not a capability"):
        capabilities_of(ContainerOptions(added_capabilities=("FLY",)))


def is_allowed(architecture, call, argument=0, capabilities=DEFAULT):
    steps = list(struct.iter_unpack("<HBBI", seccomp_filter(architecture, capabilities)))
    word = index = 0
    while (step := steps[index])[0] != 0x06:
        code, if_true, if_false, operand = step
        if code == 0x20:
            word = {0: architecture.calls[call], 4: architecture.audit_number, 16: argument}[operand]
        is_true = {0x45: word & operand, 0x25: word > operand}.get(code, word == operand)
        index += 1 + (if_true if is_true else if_false)
    return step[3] == 0x7FFF_0000


@pytest.mark.parametrize("architecture", ARCHITECTURES)
def test_the_filter_depends_on_arguments_and_capabilities(architecture):
    for call in (("openat",), ("socket", 2), ("clone", 17), ("clone", 0x1000_0000, {"SYS_ADMIN"}), ("bpf", 0, {"BPF"})):
        assert is_allowed(architecture, *call)
    for call in (("bpf",), ("socket", 40), ("clone", 0x1000_0000), ("keyctl", 0, CAPABILITIES)):
        assert not is_allowed(architecture, *call)
