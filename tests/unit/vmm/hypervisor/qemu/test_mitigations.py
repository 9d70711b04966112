from formation.vmm.hypervisor.qemu.arguments import Machine, qemu_arguments
from formation.vmm.hypervisor.qemu.mitigations import needless_mitigations


def test_only_the_flaws_that_the_host_has_ruled_out_are_not_mitigated(tmp_path):
    (tmp_path / "meltdown").write_text("Not affected\n")
    (tmp_path / "mds").write_text("Mitigation: Clear CPU buffers; SMT vulnerable\n")
    (tmp_path / "mmio_stale_data").write_text("Unknown: No mitigations\n")
    assert needless_mitigations(tmp_path) == ("nopti",)


def test_they_reach_a_guest_on_kvm_and_no_emulated_one():
    def command_line(accelerator):
        size = {"vm_id": "vm-a", "vcpus": 1, "memory_mib": 256, "kernel_path": "/kernel", "netdev": "", "mac": ""}
        arguments = qemu_arguments(Machine(**size, accelerator=accelerator, needless_mitigations=("nopti",)))
        return arguments[arguments.index("-append") + 1].split()

    assert "nopti" in command_line("kvm")
    assert "nopti" not in command_line("tcg")
