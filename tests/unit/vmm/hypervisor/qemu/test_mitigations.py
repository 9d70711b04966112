from dataclasses import replace

import pytest

from formation.testing.host import FakeHost
from formation.vmm.hypervisor.process.vm_directory import VmDirectory
from formation.vmm.hypervisor.qemu.arguments import Machine, qemu_arguments
from formation.vmm.hypervisor.qemu.mitigations import needless_mitigations
from tests.unit.vmm.machines import TCG, VM, Bench


@pytest.fixture(autouse=True)
def _vulnerabilities(tmp_path, monkeypatch):
    monkeypatch.setattr("formation.vmm.hypervisor.qemu.mitigations.VULNERABILITIES", tmp_path)


def test_only_the_flaws_that_the_host_has_ruled_out_are_not_mitigated(tmp_path):
    (tmp_path / "meltdown").write_text("Not affected\n")
    (tmp_path / "mds").write_text("Mitigation: Clear CPU buffers; SMT vulnerable\n")
    (tmp_path / "mmio_stale_data").write_text("Unknown: No mitigations\n")
    assert needless_mitigations() == ("nopti",)


def test_they_reach_a_guest_on_kvm_and_no_emulated_one():
    def command_line(accelerator):
        size = {"vm_id": "vm-a", "vcpus": 1, "memory_mib": 256, "kernel_path": "/kernel", "netdev": "", "mac": ""}
        arguments = qemu_arguments(Machine(**size, accelerator=accelerator, needless_mitigations=("nopti",)))
        return arguments[arguments.index("-append") + 1].split()

    assert "nopti" in command_line("kvm")
    assert "nopti" not in command_line("tcg")


def test_a_template_has_the_command_line_of_a_booted_guest(tmp_path):
    """Its clones keep it."""
    (tmp_path / "meltdown").write_text("Not affected\n")
    bench = Bench("qemu", tmp_path, FakeHost(), capabilities=replace(TCG, accelerator="kvm"))
    driver = bench.make()
    booted, template = (one._arguments(VmDirectory(tmp_path, VM), bench.request()) for one in (driver, driver._maker))
    command_line = template[template.index("-append") + 1]
    assert "nopti" in command_line.split()
    assert command_line in booted
