"""`up` waits for an image for as long as it keeps arriving."""

import pytest
import trio

from formation.apps.engine import deployer, waiting
from formation.core.errors import FormationError, HostError
from formation.core.units import MIB
from formation.pack.pull.resolver import PullProgress
from formation.testing.hypervisor import FakeHypervisor
from formation.vmm.lifecycle import provisioner
from tests.unit.apps.engine.test_deployer import digest_of, user  # noqa: F401

pytestmark = pytest.mark.slow


async def test_a_slow_image_is_awaited_and_a_stalled_one_is_not(user, autojump_clock, monkeypatch):  # noqa: F811
    monkeypatch.setattr("formation.core.spec.progress.START_TIMEOUT_S", 40.0)
    monkeypatch.setattr(waiting, "VERDICT_WAIT_S", 1.0)
    monkeypatch.setattr(provisioner, "FETCH_DEADLINE_S", 50.0)
    monkeypatch.setattr(provisioner, "FETCH_REPORT_INTERVAL_S", 10.0)
    async with user() as me:
        monkeypatch.setattr(deployer, "POLL_INTERVAL_S", 3.0)
        pack, fetched, seen = me.nodes[0].pack, [], set()
        resolve = pack.resolve_image

        async def slowly(digest, *, holders, progress):
            for done_mib in range(0 if digest in (*fetched, digest_of("built")) else 8):
                await trio.sleep(1e6 if digest == digest_of("db:2") and done_mib == 2 else 10)
                seen.update((str(vm.status.phase), vm.status.reason) for vm in me.vms.values())
                progress(PullProgress(done_bytes=done_mib * MIB, total_bytes=8 * MIB))
            fetched.append(digest)
            return await resolve(digest, holders=holders, progress=progress)

        monkeypatch.setattr(pack, "resolve_image", slowly)
        for image in ("web:1", "web:2"):
            await me.up({"web": {"image": image, "volumes": ["data:/data"]}})
            assert (me.images(), me.vms["shop-web"].status.reason) == ({"shop-web": image}, "")
        assert {(phase, "fetching its image: 5 of 8 MiB") for phase in ("fetching", "running")} <= seen
        with pytest.raises(FormationError, match=r"db is not ready after 40.*fetching its image: 1 of 8 MiB"):
            await me.up({"web": {"image": "web:2", "volumes": ["data:/data"]}, "db": {"image": "db:2"}})


async def test_the_cause_of_a_failing_boot_is_named_at_the_first_retry(user, autojump_clock, monkeypatch):  # noqa: F811
    async def boot_vm(*_):
        raise HostError("mke2fs failed: no space")

    monkeypatch.setattr(FakeHypervisor, "boot_vm", boot_vm)
    async with user() as me:
        lines = []
        with pytest.raises(FormationError, match="mke2fs failed"):
            await me.up({"web": {"image": "web:1"}}, on_progress=lines.append, timeout_s=60)
        (note,) = (each.text for each in lines if each.kind == "note" and "mke2fs failed" in each.text)
        assert note.endswith("for the 1st time")
