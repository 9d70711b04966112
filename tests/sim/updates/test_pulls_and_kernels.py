"""Unattended updates beside the owner's own pulls, and those of the kernel."""

import pytest
import trio

from formation.apps.deploy import sources
from formation.core.model.images.kernel import KernelBuild, KernelChange, VmKernel
from formation.core.spec.containers import without_containers
from formation.node.features.images.kernel import KernelApi
from tests.sim.nodes.plan import APP
from tests.sim.updates.registry import workflow_of
from tests.sim.updates.scene import DB_TAG, WEB, play

pytestmark = [pytest.mark.slow, pytest.mark.deep("apps")]


def test_up_does_not_go_back_to_an_image_that_was_pulled_before_the_update():
    async def story(scene):
        async def pull():
            await scene.do(lambda apps: apps.pull(apps.load(scene.user._directory)))

        older = await scene.registry.build("good")
        scene.patch.setattr(sources, "pull_image", lambda *_, **__: {"digest": older})
        await pull()
        await scene.turn_on()
        (newer,) = await scene.registry.move({DB_TAG: "good"})
        assert (await scene.do(lambda apps: apps.run_updates(APP))).stage == "watch"
        assert (await scene.result()).ending == "updated"
        await scene.turn_on(mode="notify")
        assert await scene.user.up()
        assert scene.registry.image_of("db") == newer
        await pull()
        assert await scene.user.up()
        assert scene.registry.image_of("db") == older

    play(story)


@pytest.mark.parametrize("vm", ["shared", "own"])
def test_a_new_kernel_restarts_the_app_once_and_a_rollback_of_it_stays(vm):
    old, new = (KernelBuild(release="6.1.0-amd64", version=version, built="2027-01-01") for version in ("6.1.1", "6.1.2"))
    installed = {}

    async def update(api, architecture, _):
        before, installed[api._local.node_id] = installed.get(api._local.node_id, old), new
        vms = (
            VmKernel(name=each.spec.name, owner=each.owner, kernel=old) for each in without_containers(api._local.placed_vms())
        )
        return KernelChange(architecture=architecture.name, old=before, new=new, vms=tuple(vms))

    async def roll_back(api, architecture, _):
        del installed[api._local.node_id]
        return KernelChange(architecture=architecture.name, old=new, new=old)

    async def story(scene):
        scene.patch.setattr(KernelApi, "_update", update)
        scene.patch.setattr(KernelApi, "_roll_back", roll_back)
        scene.registry.boots.clear()
        await scene.turn_on(updates_kernel=True)
        await trio.sleep(60)
        assert len(installed) == 2
        installed.clear()
        await scene.do(lambda apps: apps.run_updates(APP))
        assert (installed, sorted(boot[0] for boot in scene.registry.boots)) == ({}, ["db", "web"])
        assert not workflow_of(scene.world).is_changing
        assert not [text for text in scene.problems() if "kernel" in text]
        await scene.check_data()

    play(story, vm=vm, node_count=2, services={"web": WEB})
