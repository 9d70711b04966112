"""The steps that `./bootstrap kvm` runs. Each raises if it fails, and may return a remark for the report."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Sequence
from functools import partial

from formation.client.cloud import Vm
from formation.core.linux.architecture import ARM64, NATIVE
from formation.vmm.guest.console import CHUNK_SIZE_MAX_BYTES
from tests.kvm import app
from tests.kvm.lab import Lab, check_kvm, command, eventually, fetch, shell

# Much longer than the tolerance and than an `exec` under emulation, so that a clock that stood still is noticed.
PAUSE_S = 20.0
# The guest reports whole seconds, and the time needs a moment to reach it.
CLOCK_TOLERANCE_S = 3.0
# For what a node does in the background, such as setting a clock or catching up on a log.
SETTLE_S = 60.0
_BOOT_ID = "cat /proc/sys/kernel/random/boot_id"

Step = Callable[[Lab], str | None]


def start_node(lab: Lab) -> str:
    lab.start(lab.first)
    host = lab.cloud.status()["host"]
    return f"{host['hypervisor']} {host['version']}, Linux {os.uname().release}"


def import_image(lab: Lab) -> None:
    command("image", "import", str(lab.image))


def create(lab: Lab) -> None:
    lab.create("web")


def runs_on_kvm(lab: Lab) -> None:
    check_kvm(lab.vm, lab.hypervisor)
    reported = lab.cloud.status()["host"]["hypervisor"]
    assert reported == f"{lab.hypervisor}/kvm", f"the node reports {reported}"


def uses_template(lab: Lab) -> None:
    """A node boots a guest whose template has failed, which would hide the failure."""
    log = (lab.logs / f"{lab.first.name}.log").read_text()
    assert "vm.template_failed" not in log, "the template has failed"
    if lab.hypervisor == "qemu" and NATIVE is not ARM64:
        assert "vm.template_made" in log, "no template was made"


def no_nested_virtualisation(lab: Lab) -> None:
    if NATIVE is ARM64:
        assert "All CPU(s) started at EL1" in shell(lab.vm, "dmesg"), "the guest runs at the level of a hypervisor"
        return
    flags = set(shell(lab.vm, "grep ^flags /proc/cpuinfo").split())
    assert not flags & {"svm", "vmx"}, f"the guest's processor has {flags & {'svm', 'vmx'}}"


def run_command(lab: Lab) -> None:
    data = bytes(range(256)) * 1024
    done = lab.vm.run("sh", "-c", "cat; echo error >&2; exit 3", data=data)
    assert (done.status, done.errors) == (3, b"error\n"), f"status {done.status}, errors {done.errors!r}"
    assert done.output == data, f"sent {len(data)} bytes, and received {len(done.output)} that differ"


def published_port(lab: Lab) -> None:
    vm = lab.vm
    boot_id = shell(vm, f"{_BOOT_ID} | tee /www/boot")
    assert fetch(vm, "boot") == boot_id, "the port returned another page"


def console(lab: Lab) -> None:
    vm = lab.vm

    def responds() -> None:
        lab.cloud.api.post_bytes(f"/v1/vms/{vm.id}/console/input", b"\recho typed $((6 * 7))\r")
        assert b"typed 42" in _log(vm), "the console's shell did not run the command"

    eventually(responds, timeout_s=SETTLE_S)


def check_clock(vm: Vm) -> None:
    before_s = time.time()
    guest_s = int(shell(vm, "date +%s"))
    assert guest_s >= before_s - CLOCK_TOLERANCE_S, f"the guest's clock is {before_s - guest_s:.0f} s behind"
    assert guest_s <= time.time() + CLOCK_TOLERANCE_S, f"the guest's clock is {guest_s - time.time():.0f} s ahead"


def check_continues(vm: Vm, boot_id: str) -> None:
    """The guest has not rebooted, serves its port, and knows the time."""
    assert shell(vm, _BOOT_ID) == boot_id, "the guest has rebooted"
    assert fetch(vm, "cgi-bin/touch?alive") == "ok", "the port returned another page"
    eventually(partial(check_clock, vm), timeout_s=SETTLE_S)


def pause(lab: Lab) -> None:
    vm = lab.vm
    boot_id = shell(vm, _BOOT_ID)
    command("vm", "pause", "web")
    resume_at_s = time.monotonic() + PAUSE_S
    try:
        page = fetch(vm, "cgi-bin/touch?paused", timeout_s=PAUSE_S)
    except OSError:
        page = None
    time.sleep(max(0.0, resume_at_s - time.monotonic()))
    command("vm", "resume", "web")
    assert page is None, "the paused guest served a page"
    check_continues(lab.vm, boot_id)


def snapshot(lab: Lab) -> None:
    boot_id = shell(lab.vm, f"echo then | tee /dev/shm/word >/root/word; {_BOOT_ID}")
    command("vm", "snapshot", "create", "web", "then", "--timeout=10m")
    check_continues(lab.vm, boot_id)


def restore(lab: Lab) -> None:
    boot_id = shell(lab.vm, f"echo now | tee /dev/shm/word >/root/word; sync; {_BOOT_ID}")
    time.sleep(PAUSE_S)
    command("vm", "restore", "web", "then", "--yes", "--timeout=10m")
    # A VM with a snapshot cannot move.
    command("vm", "snapshot", "remove", "web", "then")
    assert (words := _words(lab.vm)) == ["then", "then"], f"memory and disk hold {words}"
    check_continues(lab.vm, boot_id)


def _words(vm: Vm) -> list[str]:
    """Read one word from memory, and one from the disk itself."""
    return shell(vm, "sync; echo 3 >/proc/sys/vm/drop_caches; cat /dev/shm/word /root/word").split()


def restart_node(lab: Lab, *, how: signal.Signals) -> str:
    """End the node while the service logs. The service must finish its burst without a node, and no line may be lost."""
    vm, node, name = lab.vm, lab.first, how.name
    boot_id = shell(vm, _BOOT_ID)
    fetch(vm, f"cgi-bin/touch?{name}.start")

    def logged(text: str) -> None:
        assert text.encode() in _log(vm), f"the log lacks {text!r}"

    def finished() -> None:
        try:
            fetch(vm, f"{name}.count")
        except OSError as exc:
            raise AssertionError(f"the service hangs while its node is down: {exc}") from exc

    eventually(partial(logged, f"{name} 0"))
    try:
        lab.end(node, how)
        fetch(vm, f"cgi-bin/touch?{name}.burst")
        eventually(finished)
    finally:
        lab.start(node)
    count = int(fetch(vm, f"{name}.count"))
    repeat_max_bytes = CHUNK_SIZE_MAX_BYTES if how is signal.SIGKILL else 0
    eventually(lambda: check_log(_log(vm), name, count, repeat_max_bytes=repeat_max_bytes), timeout_s=SETTLE_S)
    shell(vm, f"echo console after {name} >/dev/console")
    eventually(partial(logged, f"console after {name}"), timeout_s=SETTLE_S)
    check_continues(lab.vm, boot_id)
    return f"{count} lines"


def _log(vm: Vm) -> bytes:
    """Return the log without what the service wrote to the serial console, which may arrive in the middle of a line."""
    return b"".join(vm.logs(lines=10_000)).replace(b"~", b"")


def check_log(log: bytes, name: str, count: int, *, repeat_max_bytes: int) -> None:
    """The log has the lines from 1 to `count` in order. After a crash of the node, one chunk may appear twice."""
    lines = [f"{name} {number:090}\n".encode() for number in range(1, count + 1)]
    assert lines[0] in log, "the log lacks the first line"
    assert lines[-1] in log, "the log lacks the last line"
    expected, found = b"".join(lines), log[log.index(lines[0]) : log.rindex(lines[-1]) + len(lines[-1])]
    same_bytes = len(os.path.commonprefix((expected, found)))  # noqa: RUF071 - these are no paths
    extra_bytes = len(found) - len(expected)
    is_whole = 0 <= extra_bytes <= repeat_max_bytes and found[same_bytes:] == expected[same_bytes - extra_bytes :]
    where = f"line {same_bytes // len(lines[0]) + 1} of {count}"
    assert is_whole, f"the log is off by {extra_bytes} bytes, first in {where}: {found[same_bytes : same_bytes + 120]!r}"


def start_second_node(lab: Lab) -> None:
    command("voter", "admit", lab.second.key.node_id)
    lab.start(lab.second)
    eventually(partial(command, "node", "show", lab.second.name))


def move(lab: Lab) -> str:
    boot_id = shell(lab.vm, f"echo moved | tee /dev/shm/word >/root/word; {_BOOT_ID}")
    command("vm", "migrate", "web", f"--to={lab.second.name}", "--timeout=15m")
    vm = lab.vm.wait_ready()
    assert vm.node == lab.second.name, f"the VM is still on {vm.node}: {vm.reason}"
    assert (words := _words(vm)) == ["moved", "moved"], f"memory and disk hold {words}"
    check_continues(vm, boot_id)
    check_kvm(vm, lab.hypervisor)
    return vm.reason


def panic(lab: Lab) -> str:
    """The node names the cause when a guest's kernel crashes."""
    shell(lab.vm, "setsid sh -c 'sleep 3; echo c >/proc/sysrq-trigger' </dev/null >/dev/null 2>&1 & sleep 1")
    reason = lab.vm.wait("failed").reason
    assert "panic" in reason, f"the reason is: {reason}"
    return reason


def delete(lab: Lab) -> None:
    for vm in lab.cloud.vms.list():
        (lab.logs / f"guest-{vm.name}.log").write_bytes(b"".join(vm.logs(lines=10_000)))
        command("vm", "delete", vm.name, "--yes")

    def is_gone() -> None:
        left = list(lab.cluster.folder.glob("n*/vms/vm-*"))
        assert not left, f"left behind: {left}"

    eventually(is_gone, timeout_s=SETTLE_S)


def restart_with_auto(lab: Lab) -> None:
    boot_id = shell(lab.vm, f"echo kept >/root/word; {_BOOT_ID}")
    node = lab.first
    lab.end(node, signal.SIGTERM)
    lab.hypervisor = "auto"
    lab.start(node)
    check_continues(lab.vm.wait_ready(), boot_id)
    check_kvm(lab.vm, "qemu")


def new_vm_gets_cloud_hypervisor(lab: Lab) -> None:
    check_kvm(lab.create("new"), "cloud-hypervisor")


def old_vm_keeps_qemu(lab: Lab) -> None:
    command("vm", "stop", "web", "--timeout=10m")
    command("vm", "start", "web", "--timeout=10m")
    check_kvm(lab.vm, "qemu")
    assert shell(lab.vm, "cat /root/word") == "kept", "the VM has lost its disk"


SETUP: Sequence[tuple[str, Step]] = (("start a node", start_node), ("import the image", import_image), ("create", create))
"""The other steps need these."""
LIFE_CYCLE: Sequence[tuple[str, Step]] = (
    ("runs on KVM", runs_on_kvm),
    ("template", uses_template),
    ("no nested virtualisation", no_nested_virtualisation),
    ("exec", run_command),
    ("published port", published_port),
    ("console", console),
    ("pause and resume", pause),
    ("snapshot", snapshot),
    ("restore", restore),
    ("app: deploy", app.deploy),
    ("node restart by SIGTERM", partial(restart_node, how=signal.SIGTERM)),
    ("node restart by SIGKILL", partial(restart_node, how=signal.SIGKILL)),
    ("app: update", app.update),
    ("app: backup and restore", app.back_up_and_restore),
    ("app: early start", app.start_early),
    ("app: on the host", app.run_on_host),
    ("start a second node", start_second_node),
    ("move", move),
    ("app: move", app.move),
    ("app: down", app.take_down),
    ("kernel panic", panic),
    ("delete", delete),
)
AUTO: Sequence[tuple[str, Step]] = (
    ("runs on KVM", runs_on_kvm),
    ("old VM survives the change", restart_with_auto),
    ("new VM: Cloud Hypervisor", new_vm_gets_cloud_hypervisor),
    ("old VM: QEMU after a stop", old_vm_keeps_qemu),
    ("delete", delete),
)
