"""Placement and the API treat a container as a service's VM, and its app VM as the thing that is placed."""

import json
from contextlib import asynccontextmanager

import pytest
import trio
from msgspec import UNSET

from formation import __version__
from formation.api.host import EVICT_VM
from formation.client.vm_request import desire_of, request_event
from formation.client.vms.updates import spec_of
from formation.core.app import ServiceRelease
from formation.core.codec import encode
from formation.core.event import GrantGiven, SnapshotWished, VmCopiesSet, VmSleepSet
from formation.core.event.apps import release_event
from formation.core.grants import Role
from formation.core.model.copies import CopyPolicy
from formation.core.model.guest_exec import BUSYBOX, Frame, Kind, Program, start_payload
from formation.core.model.workload.container import ContainerOptions
from formation.core.model.workload.guest import EXPORTS_DIRECTORY, GuestOptions, SharedMount
from formation.core.model.workload.member import AppMember
from formation.core.spec import PortMap, VolumeSpec
from tests.unit.node.features.guest.test_guest_exec import Session
from tests.unit.node.features.vms.test_routed_ports import Upgraded
from tests.unit.node.nodes import OTHER, USER, eventually

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("autojump_clock")]

PORTS = (PortMap(80, "tcp", 19_181),)
VOLUMES = tuple(VolumeSpec(name=name, size_gib=1, path=f"{EXPORTS_DIRECTORY}/{name}") for name in ("data", "other"))


class Shop(Upgraded):
    image = ""

    def request(self, service, app="shop", **fields):
        fields |= {"name": f"{app}-{service}", "app": AppMember(app=app, service=service.strip("-"))}
        return request_event(image=self.image, image_name="hello", vcpus=1, memory_mib=256, disk_gib=1, **fields)

    def container(self, service, app_vm_id=UNSET, *, mounts=(), **fields):
        guest = GuestOptions(container=ContainerOptions(), shared=mounts)
        return self.request(service, runs_in="shop--vm", runs_in_id=app_vm_id, guest=guest, failover_s=0, **fields)

    async def send(self, event, object_id="", key=USER):
        # As with a real client, each intent is later than the one before.
        await trio.sleep(0.002)
        return await self.client().post("/v1/intents", self.sign(event, object_id, key=key).signed.raw)

    async def submit(self, event, object_id=""):
        answer = await self.send(event, object_id)
        assert answer.status == 202, answer.body
        return answer.json()["object_id"]

    async def release(self, *requests, after=0):
        services = [ServiceRelease(name=each.app.service, spec=each.spec) for each in requests]
        return await self.send(release_event(name="shop", after=after, services=services), USER.account_id)

    async def deploy(self, **fields):
        vm = await self.submit(self.request("-vm", is_app_vm=True, volumes=VOLUMES, **fields))
        await self.phase(vm, "running")
        mount = SharedMount(server="shop--vm", volume="data", path="/data")
        return vm, await self.submit(self.container("db", vm, mounts=(mount,))), await self.submit(self.container("web", vm))

    async def read(self, path, **headers):
        return (await self.client().get(f"/v1/{path}", **headers)).json()

    async def vm(self, name):
        return await self.read(f"vms/{name}", formation_version=__version__)

    async def fitting(self, request):
        preview = (await self.client().post("/v1/placement", self.sign(request).signed.raw)).json()
        return {node["name"] for node in preview["nodes"] if node["fits"]}

    async def homes(self, *requests):
        """Create VMs at the same moment, and return their nodes."""
        async with trio.open_nursery() as nursery:
            for request in requests:
                nursery.start_soon(self.submit, request)
        await eventually(lambda: all(vm.placement for vm in self[0].state.view.vms()))
        return [(await self.vm(request.name))["node"] for request in requests]


@asynccontextmanager
async def cluster(folder, count=1):
    shop = Shop(folder, voters=count, hosts=frozenset(range(count)))
    async with trio.open_nursery() as nursery:
        await shop.start(nursery, *range(count))
        shop.image = await shop.build()
        await eventually(lambda: all(node.state.view.has_level("0.4.0") for node in shop.running.values()))
        yield shop
        nursery.cancel_scope.cancel()


async def test_an_apps_vms_share_a_node_unless_they_are_spread(tmp_path):
    async with cluster(tmp_path, 3) as shop:
        assert len(set(await shop.homes(*(shop.request(name) for name in "abcde")))) == 1
        assert len(set(await shop.homes(*(shop.request(name, spread="pool") for name in "xyz")))) == 3


@pytest.mark.parametrize("node", ["n0", "n1"])
async def test_the_first_vm_goes_where_a_later_service_must_run(tmp_path, node):
    async with cluster(tmp_path, 2) as shop:
        await shop.release(shop.request("db"), shop.request("web", require={"node": node}))
        assert await shop.homes(shop.request("db")) == [node]


async def test_an_app_vm_has_the_ports_of_its_present_and_planned_containers(tmp_path):
    async with cluster(tmp_path, 3) as shop:
        await shop.homes(shop.request("web", "blog", publish=PORTS, require={"node": "n0"}))
        app_vm, rival = shop.request("-vm", is_app_vm=True), shop.request("web", "wiki", publish=PORTS)
        await shop.release(app_vm, shop.container("web", publish=PORTS))
        assert await shop.fitting(app_vm) == {"n1", "n2"}
        left = {"n1", "n2"}.difference(await shop.homes(app_vm))
        assert await shop.fitting(rival) == left
        vm_id = (await shop.vm("shop--vm"))["vm_id"]
        await shop.submit(shop.container("web", vm_id, publish=PORTS))
        assert await shop.fitting(rival) == left
        assert [node["fits"] for node in (await shop.read("vms/shop-web/why"))["nodes"]] == [False, True, True]
        assert b"already publishes" in (await shop.send(shop.container("twin", vm_id, publish=PORTS))).body


async def test_containers_count_for_nothing_and_are_evicted_with_their_vm(tmp_path):
    async with cluster(tmp_path) as shop:
        vm, db, _ = await shop.deploy()
        assert [(row["vms"], row["memory_mib"]) for row in await shop.read("usage")] == [(1, 256)]
        body = json.dumps({"vm": "shop-db", "action": "stop"}).encode()
        assert (await shop.client().post(EVICT_VM.path, body)).json()["vm_id"] == vm
        assert b"evicted" in (await shop.send(desire_of(await shop.vm(db), "running", is_restart=True), db)).body


async def test_scripts_find_a_services_volumes_and_policies_but_planners_get_the_stored_spec(tmp_path):
    async with cluster(tmp_path) as shop:
        _, db, _ = await shop.deploy(failover_s=60)
        await shop.submit(VmSleepSet(sleep_after_s=900), db)
        await shop.submit(SnapshotWished(name="one"), db)
        shown = await shop.vm(db)
        assert [(each["name"], each["path"]) for each in shown["spec"]["volumes"]] == [("data", "/data")]
        assert (shown["spec"]["failover_s"], shown["spec"]["sleep_after_s"], shown["copies"]["state"]) == (60, 900, "alone")
        assert spec_of(shown) == shop[0].state.view.vm(db).spec
        with trio.fail_after(60):
            while shown["status"]["revision"] < shown["spec"]["revision"]:
                await trio.sleep(0.01)
                shown = await shop.vm(db)
        assert [each["name"] for each in shown["status"]["snapshots"]] == ["one"]

        async def listed(**headers):
            return next(row["spec"] for row in await shop.read("vms", **headers) if row["vm_id"] == db)

        assert (await listed(user_agent="curl/8"))["volumes"]
        for headers in ({"formation_version": "0.3.0"}, {"user_agent": "python-httpx/0.28", "accept_encoding": "identity"}):
            spec = await listed(**headers)
            assert not spec["volumes"]
            assert not {"runs_in", "runs_in_id", "container"} & {*spec, *spec["guest"]}


async def test_a_role_on_a_container_does_not_reach_its_app_vm(tmp_path):
    async with cluster(tmp_path) as shop:
        vm, db, _ = await shop.deploy()
        await shop.submit(GrantGiven(account=OTHER.account_id, level=Role.MANAGER), db)
        node_id = shop.keys[0].node_id
        for action, body in (("sleep", {}), ("migrate", {"from_node": node_id, "to_node": ""})):
            permit = shop.permit(db, key=OTHER, verb=f"vm.{action}", body=encode(body))
            answer = await shop.client().post(f"/v1/vms/{db}/{action}", json.dumps({"permit": permit}).encode())
            assert answer.status == 403, answer.body
        await shop.submit(desire_of(await shop.vm(vm), "stopped"), vm)
        await shop.phase(vm, "stopped")
        shown = await shop.vm(db)
        assert shown["phase"] == "stopped"
        assert (await shop.send(desire_of(shown, "running"), db, key=OTHER)).status == 403
        await shop.submit(desire_of(shown, "running"), db)
        await shop.phase(vm, "running")
        directory = shop[0].vmm.reservations.disks.data_dir / vm
        directory.mkdir(exist_ok=True)
        (directory / "volume-other.raw").write_text("another service's data")
        permit = shop.permit(db, key=OTHER, verb="disk.export", body=encode({"node": node_id}))
        assert (await shop.client().get(f"/v1/disks/{db}/export", formation_permit=permit)).status == 403


async def test_a_lost_app_vm_is_one_problem(tmp_path):
    async with cluster(tmp_path, 3) as shop:
        vm, db, _ = await shop.deploy(require={"node": "n1"}, failover_s=0)
        await shop.stop(1)
        await shop.phase(db, "unknown")
        status = await shop.read("status")
        assert list(status["stranded_vms"]) == [vm]
        (problem,) = (each for each in status["warnings"] if each.get("kind") == "service")
        assert problem["text"].startswith("shop's VM is unreachable")
        assert problem["hint"].startswith("formation vm show shop--vm")


async def test_what_could_never_start_is_rejected(tmp_path):
    async with cluster(tmp_path) as shop:
        _, db, _ = await shop.deploy()
        assert b"has no snapshot" in (await shop.send(shop.request("copy", source=f"{db}/one"))).body
        named = {"volumes": VOLUMES, "named_volumes": ("data",)}
        partial = await shop.release(shop.request("-vm", is_app_vm=True, **named), shop.request("db", **named))
        assert b"cannot deploy db alone" in partial.body
        assert b"is not the app VM" in (await shop.send(shop.container("inner", db))).body


async def test_a_move_by_a_services_name_takes_the_app_vm_to_a_node_with_its_port_free(tmp_path):
    async with cluster(tmp_path, 3) as shop:
        vm = await shop.submit(shop.request("-vm", is_app_vm=True))
        web = await shop.submit(shop.container("web", vm, publish=PORTS))
        await shop.phase(web, "running")
        source = (await shop.vm(web))["node"]
        (taken,) = await shop.homes(shop.request("web", "blog", publish=PORTS))
        client, path = shop.client(int(source[1])), "/v1/vms/shop-web/migrate"
        assert b"port 19181/tcp" in (await client.post(path, json.dumps({"to": taken}).encode())).body
        assert (await client.post(path, b"{}")).json()["node"] not in (source, taken)
        view, views = shop[0].state.view, shop[0].vm_views
        await eventually(lambda: "migrated from" in views.show_as_vm(view.vm(web))["reason"], timeout_s=10)


async def test_the_guests_own_tools_leave_the_container_only_for_an_operator_of_the_app_vm(tmp_path):
    async def first_frame(program):
        permit, start = shop.permit(db, key=OTHER, verb="vm.exec"), start_payload(Program(arguments=(program, "sync")))
        headers = {"formation_permit": permit}
        chunks = [Frame(Kind.START, start).encode(), Frame(Kind.END).encode()]
        async with shop.client().open("POST", f"/v1/vms/{db}/exec", chunks=chunks, cut=True, headers=headers) as call:
            return await Session(call).next()

    async with cluster(tmp_path, 2) as shop:
        vm, db, _ = await shop.deploy(require={"node": "n1"})
        await shop.phase(db, "running")
        await shop.submit(GrantGiven(account=OTHER.account_id, level=Role.OPERATOR), db)
        # The fake agent has no tools inside a container.
        assert (await first_frame(BUSYBOX)).data == bytes([127])
        await shop.submit(GrantGiven(account=OTHER.account_id, level=Role.OPERATOR), vm)
        await eventually(lambda: shop[1].state.view.role(vm, OTHER.account_id))
        assert (await first_frame(BUSYBOX)).data == bytes([0])


async def test_a_request_for_one_service_cannot_discard_another_services_data(tmp_path):
    async with cluster(tmp_path) as shop:
        vm, db, _ = await shop.deploy(copies=CopyPolicy(count=0))

        async def send(event):
            return await shop.client().post("/v1/intents", shop.sign(event, db).signed.raw)

        assert b"has no snapshot" in (await send(desire_of(await shop.vm(db), "running", restore="one"))).body
        await shop.submit(VmCopiesSet(policy=CopyPolicy(count=0, daily=1)), db)
        assert [(await shop.vm(each))["spec"]["copies"]["daily"] for each in (db, vm)] == [1, 7]
        assert (await send(VmCopiesSet(policy=CopyPolicy(count=0, daily=30)))).status == 202
