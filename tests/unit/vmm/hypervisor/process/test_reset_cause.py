import pytest
import trio
from structlog.testing import capture_logs

from formation.testing.host import FakeHost
from formation.vmm.hypervisor.process.reset_cause import kernel_lines, reset_cause
from formation.vmm.hypervisor.pvh import RESET
from tests.unit.vmm.machines import Bench


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("[   12.345678] reboot: Restarting system", "requested a reboot"),
        ("[    1.000001] Kernel panic - not syncing: Attempted to kill init!", "panicked"),
        ("[    1.000001] BUG: unable to handle page fault for address: 0", "reported a fault"),
        ("[    1.000001] hrtimer: interrupt took 5 ns", "triple fault"),
    ],
)
def test_only_the_kernels_messages_explain_a_reset(line, cause):
    console = f"PASSWORD=Kernel panic\r\n{line}\r\n".encode()
    assert cause in reset_cause(console)
    assert kernel_lines(console) == [line]


@pytest.mark.vm
async def test_a_silent_reset_is_logged(tmp_path):
    bench = Bench("qemu", tmp_path, FakeHost())
    with capture_logs() as logs, trio.fail_after(60):
        async with bench.run() as hypervisor:
            await (await hypervisor.boot_vm(bench.request(RESET))).wait_exit()
    (entry,) = (one for one in logs if one["event"] == "vm.guest_reset")
    assert "triple fault" in entry["cause"]
    assert not entry["was_ready"]
