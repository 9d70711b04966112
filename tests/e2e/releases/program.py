"""A program written against a release: `program.py RELEASE`. It needs the image `hello`, and the directory of the scripts."""

import sys
from pathlib import Path

import pytest
import trio

import formation.client
import formation.client.trio
from formation.core.errors import NotFoundError
from formation.core.event import ValuePut


def blocking_0_1(cloud):
    assert cloud.status()["state"]["has_quorum"]
    assert cloud.images.get("hello").digest in [image.digest for image in cloud.images.list()]
    vm = cloud.vms.create("hello", name="py", memory_mib=192, env={"GREETING": "hi"}).wait_ready()
    assert (vm.look().phase, cloud.vms.get("py").id) == ("running", vm.id)
    assert vm.id in [each.id for each in cloud.vms.list()]
    assert vm.run("cat", data=b"in").output == b"in"
    assert vm.run("sh", "-c", "exit 3").status == 3
    assert b"".join(vm.logs())
    assert "vm.requested" in [event.verb for event in cloud.events(since="1h", follow=False, object=vm.id)]
    assert cloud.wish(ValuePut(value=b"1"), f"{cloud.account_id}/py")
    assert cloud.permit("vm.attach", vm.id)
    with pytest.raises(NotFoundError):
        cloud.vms.get("missing")


def blocking_0_2(cloud):
    assert cloud.usage()
    vm = cloud.vms.get("py").refresh()
    assert cloud.volumes.create("spare", 1).name in [volume.name for volume in cloud.volumes.list()]
    assert cloud.volumes.grow("spare", 2).size_gib == cloud.volumes.get("spare").size_gib == 2
    cloud.volumes.remove("spare")
    cloud.backups.create(vm.id, name="first")
    assert cloud.backups.point("py", "first")[1]["name"] == "first"
    assert cloud.backups.list()
    cloud.backups.export("py", Path("py.backup"), has_image=False)
    assert Path("py.backup").stat().st_size
    vm.set_copies(0).sleep().wake()
    assert cloud.vms.get("once").runs()
    assert b"worked" in b"".join(cloud.vms.get("once").run_output())
    assert [app.name for app in cloud.apps.list()] == [cloud.apps.get("shop").name] == ["shop"]
    # From 0.3.0 on, the script has also restored the app.
    assert len(cloud.apps.history("shop")) == (3 if sys.argv[1] == "0.2.0" else 4)
    assert cloud.apps.status("shop")["services"]
    assert list(cloud.apps.logs("shop"))
    assert cloud.apps.plan("v2/compose.yaml").as_dict()
    assert cloud.apps.plan_rollback("shop").as_dict()
    cloud.apps.up("v1/compose.yaml")


def blocking_0_4(cloud):
    assert cloud.apps.updates("shop") is not None
    cloud.apps.clone("shop", "py-trial")
    cloud.apps.keep("py-trial")
    assert {app.name for app in cloud.apps.list()} == {"shop", "py-trial"}
    cloud.apps.down("py-trial", yes=True)


async def on_trio(release):
    async with formation.client.trio.connect() as cloud:
        assert (await cloud.status())["state"]["has_quorum"]
        assert (await cloud.images.get("hello")).name == "hello"
        if release != "0.1.0":
            assert [app.name for app in await cloud.apps.list()] == ["shop"]
            assert [line async for line in cloud.apps.logs("shop")]
            assert await cloud.volumes.list()
            assert await cloud.backups.list()
        vm = await cloud.vms.get("py")
        await (await vm.stop()).wait("stopped")
        vm = await (await vm.start()).wait_ready()
        assert (await vm.run("echo", "trio")).output == b"trio\n"
        assert [data async for data in vm.logs()]
        assert [event async for event in cloud.events(since="1h", follow=False, object=vm.id)]
        assert "py" in [each.name for each in await cloud.vms.list()]
        await vm.delete()


with formation.client.connect() as cloud:
    blocking_0_1(cloud)
    if sys.argv[1] != "0.1.0":
        blocking_0_2(cloud)
    if sys.argv[1] >= "0.4.0":
        blocking_0_4(cloud)
trio.run(on_trio, sys.argv[1])
