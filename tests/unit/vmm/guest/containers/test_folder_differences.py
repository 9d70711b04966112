"""The same system calls have the same results in a guest's host folder as in a directory of the host.

The cases, in call_probe.c, follow bug reports about the shared folders of other tools. Each expected failure is a row under
"Differences from a local directory" in docs/reference/bind-mounts.md.
"""

import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest
import trio

from formation.vmm.sandbox.virtiofsd import PROGRAM
from tests.unit.vmm.guest.containers.app_vm import app_vm
from tests.unit.vmm.guest.containers.test_folder_behaviour import Host, share_of
from tests.unit.vmm.real_guest import test_shares
from tests.unit.vmm.real_guest.test_changes import ask

pytestmark = [*test_shares.pytestmark, pytest.mark.deep("guests")]


def differs(case, reason, *, condition=True):
    return pytest.param(case, marks=pytest.mark.xfail(condition, reason=reason, raises=AssertionError, strict=True))


CASES = (
    pytest.param("unlinked_open_file"),
    pytest.param("renames"),
    pytest.param("links_across_disks"),
    pytest.param("free_space"),
    pytest.param("no_permissions"),
    pytest.param("sockets"),
    pytest.param("removal_while_listing"),
    pytest.param("unusual_names"),
    pytest.param("times_of_a_copy"),
    pytest.param("changed_on_host"),
    pytest.param("copy_after_append"),
    differs("just_replaced_on_host", "the guest caches a name for a second"),
    differs("mapped_and_changed_on_host", "virtiofs cannot tell the guest to drop a page"),
    differs("birth_time", "virtiofsd lacks FUSE_STATX"),
    differs("unnamed_file", "virtiofsd lacks FUSE_TMPFILE"),
    differs("file_flags", "virtiofsd lacks FUSE_IOCTL"),
    differs("mount_point", "announced mounts would have separate locks in each container"),
    differs("attribute_name", "the Rust virtiofsd needs names in UTF-8", condition="libexec" in PROGRAM),
)


async def change_files(root):
    """Do what the probe's `change_on_host` requests."""
    while True:
        for request in (root / "requests").iterdir():
            done = request.with_name(f"{request.name}.done")
            if request.suffix == ".done" or done.exists():
                continue
            (file,) = root.glob(f"*/{request.stem}")
            if request.suffix == ".replace":
                file.unlink()
            file.write_text("new and longer")
            done.touch()
        await trio.sleep(0.01)


async def run_cases(root, run):
    """Return the output of each case, which `run` starts in the directory with the case's name."""
    outputs = {}
    async with trio.open_nursery() as nursery:
        nursery.start_soon(change_files, root)
        for (case,) in (each.values for each in CASES):
            (root / case).mkdir()
            outputs[case] = await run(case)
        nursery.cancel_scope.cancel()
    return outputs


async def run_on_both_sides(directory, host):
    program = host.tools.path / "calls"
    source = Path(__file__).with_name("call_probe.c")
    await trio.run_process(["musl-gcc", "-static", "-o", program, source])
    for side in ("plain", "shared"):
        host.directory(f"{side}/requests")
        host.mount(f"{side}/disk", "-t", "tmpfs", "-o", "size=5m", "none")
    plain, shared = host.path / "plain", share_of(host.path / "shared")

    async def on_host(case):
        return (await trio.run_process([program, case], cwd=plain / case, capture_stdout=True)).stdout.decode().strip()

    async with app_vm(directory, shares=(shared, host.tools)) as app:
        web = await host.run(app, "web", {"/data": shared})
        in_guest = await run_cases(shared.path, lambda case: ask(web, f"cd /data/{case}; /tools/calls {case}"))
    return in_guest, await run_cases(plain, on_host)


@pytest.fixture(scope="module")
def outputs(tmp_path_factory):
    """One boot serves all the cases, because it costs more than they do."""
    with tempfile.TemporaryDirectory() as name, ExitStack() as undo:
        return trio.run(run_on_both_sides, tmp_path_factory.mktemp("vm"), Host(Path(name), undo))


@pytest.mark.parametrize("case", CASES)
def test_a_guest_gets_the_results_of_the_host(outputs, case):
    in_guest, on_host = outputs
    assert in_guest[case] == on_host[case]
