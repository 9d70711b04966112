"""What the node makes of a server's name, and of a failed mount."""

from ipaddress import IPv4Address

import pytest

from formation.core.errors import UnavailableError
from formation.core.model.workload.host.attached import NasMount, NasVolume
from formation.core.model.workload.reasons import WAITING_PREFIX, reports_refused_mount
from formation.vmm.containers.attached.nas import server_address
from formation.vmm.containers.attached.nas_wire import explain

MOUNT = NasMount(volume=NasVolume(name="v", protocol="nfs4", server="nas", port=2049, export="/a"), path="/v", subpath="b")


@pytest.mark.parametrize(
    ("output", "text", "is_refused"),
    [
        (b"connect 111\n", "nas does not respond on port 2049", False),
        (b"mount 1\n", "needs the export option `insecure`", True),
        (b"subpath 2\n", "cannot open b in nas:/a", True),
        (b"option 0\n", "its option 'fast'", True),
        (b"option 2\n", "its password or a later option", True),
        (b"sesame", "has no driver", False),
    ],
)
def test_a_failure_names_its_cause_and_no_secret(output, text, is_refused):
    reason = WAITING_PREFIX + explain(output, MOUNT, ("fast=1", "password=open", "sesame"), has_low_ports=False).text
    assert text in reason
    assert "sesame" not in reason
    assert reports_refused_mount(reason) == is_refused


def test_a_host_without_the_driver_fails_the_release_and_names_a_vm_as_the_fix():
    reason = WAITING_PREFIX + explain(b"kernel 19\n", MOUNT, (), has_low_ports=True, is_on_host=True).text
    assert ("no module nfs" in reason, "--in-vm" in reason, reports_refused_mount(reason)) == (True, True, True)


def test_only_the_nodes_own_names_lead_to_its_loopback():
    assert str(server_address("attic", IPv4Address("127.0.1.1"), own_name="Attic")) == "127.0.0.1"
    for address in ("127.0.0.1", 0, "169.254.3.4"):
        with pytest.raises(UnavailableError, match="no VM may reach"):
            server_address("nas.example", IPv4Address(address), own_name="attic")
