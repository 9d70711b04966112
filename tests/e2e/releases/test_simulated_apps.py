"""The planner of a release changes an app with an app VM, on simulated nodes. Its services stay containers with their data."""

import json
import os
import pickle
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from formation.apps.deploy import sources
from formation.core.errors import FormationError
from formation.core.event import ImageBuilt, ImageHeld, SnapshotWished
from formation.core.spec import Resources
from tests.e2e.test_upgrade import RELEASES_WITH_SEPARATE_VMS, unpack
from tests.sim import test_app_backups
from tests.sim.backups.folder_hosts import real_path, simulate_hosts
from tests.sim.nodes.plan import APP
from tests.sim.nodes.world import IMAGES, World
from tests.unit.node.nodes import OTHER, USER

pytestmark = [pytest.mark.slow, pytest.mark.deep("releases")]

APART, SHARING = {"db": "data", "web": "files"}, {"db": "data files", "web": "files"}
# The volumes of each service, before and after.
CHANGES = {
    "stand-in": ({"db": "data", "web": ""}, {"db": "data", "web": ""}),
    "many volumes": ({"db": "data a b c d", "web": "e f g h i"},) * 2,
    "own volume": (APART, APART | {"web": "other"}),
    "first sharing": (APART, SHARING),
    "first shared volume": (APART, {"db": "data other", "web": "files other"}),
    "further shared volume": (SHARING, {"db": "data files other", "web": "files other"}),
    "other sharer": (SHARING, SHARING | {"web": "", "worker": "files other"}),
    "last sharer": (SHARING, {"db": "data files"}),
}
WITH_MODULES = "sha256:" + "2" * 64
# The releases accepted these keys without giving them an effect.
NEWLY_EFFECTIVE = {
    "labelled": {"labels": {"traefik.enable": "true"}},
    "capable": {"cap_add": ["NET_ADMIN"]},
    "gateway": {"extra_hosts": ["host.docker.internal:host-gateway"]},
    "offline": {"networks": ["inner"]},
    "saved": {"privileged": True, "labels": {"a": "b"}},
}


@pytest.fixture(scope="module", params=RELEASES_WITH_SEPARATE_VMS)
def client(request, tmp_path_factory):
    env = os.environ | unpack(RELEASES_WITH_SEPARATE_VMS[request.param], tmp_path_factory.mktemp("source"))
    return [sys.executable, Path(__file__).with_name("simulated_client.py")], env


def serve(process, terminal):
    """Carry out the client's calls, and return its result."""
    while True:
        match pickle.load(process.stdout):
            case "result", result:
                return result
            case ("start",):
                send(process, (USER.seed, IMAGES["amd64"]))
            case "sign", message:
                send(process, USER.sign(message))
            case "request", method, url, headers, body:
                request = httpx.Request(method, url, headers=headers, content=body, extensions={"timeout": {"read": 60}})
                response = terminal.handle_request(request)
                send(process, (response.status_code, dict(response.headers), response.read()))
            case name, *arguments:
                send(process, getattr(terminal, name)(*arguments))


def send(process, value):
    pickle.dump(value, process.stdin)
    process.stdin.flush()


def write_file(directory, mounts, **variables):
    services = {
        name: test_app_backups.DB
        | {"environment": {"SERVICE": name, "VERSION": "0", "START_S": "0"} | variables}
        | {"volumes": [f"{each}:/{each}" for each in volumes.split()]}
        for name, volumes in mounts.items()
    }
    volumes = {name: {} for names in mounts.values() for name in names.split()}
    (directory / "compose.yaml").write_text(json.dumps({"name": APP, "services": services, "volumes": volumes}))


def mounts_of(cloud):
    containers = (vm.record["spec"] for vm in cloud.vms.list() if vm.phase == "running" and "runs_in" in vm.record["spec"])
    return {spec["app"]["service"]: {each["path"][1:] for each in spec["volumes"]} for spec in containers}


@pytest.mark.parametrize("change", CHANGES)
def test_a_release_updates_reverts_and_rolls_back(client, change):
    (before, after), (command, env) = CHANGES[change], client

    async def story(world, user, do):
        async def old(expression, expected, mounts):
            send(process, expression)
            result = await do(lambda _: serve(process, user._terminal))
            assert expected in result, f"{expression}: {result}"
            assert await do(mounts_of) == {name: set(volumes.split()) for name, volumes in mounts.items()}
            assert 1 in test_app_backups.rows_of(world)

        world.quiet |= {"db", "web", "worker"}
        directory = world.folder / APP
        up = f"apps.up({str(directory)!r}, yes=True, timeout_s=60)"
        write_file(directory, before)
        await do(lambda cloud: cloud.apps.up(directory))
        world.processes("db")[0].write(1)
        world.worlds[0].volume_of[1] = f"{APP}-data"
        await do(lambda _: serve(process, user._terminal))
        write_file(directory, after, VERSION="2", DEFECT="exits")
        await old(up, "was reverted", before)
        write_file(directory, after, VERSION="1")
        await old(up, "release=3", after)
        await old(f"apps.plan({str(directory)!r}).has_changes", "False", after)
        await old(f"apps.rollback({APP!r}, yes=True)", "release=4", before)
        points = await do(lambda cloud: cloud.backups.get(f"{APP}-db")["points"])
        assert "before-release-4" in [each["name"] for each in points]

    with subprocess.Popen(command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            test_app_backups.play(story, is_deployed=False)
        finally:
            process.kill()


def test_a_release_rolls_back_to_the_app_vm_after_the_services_were_separated(client):
    command, env = client

    async def story(world, user, do):
        world.quiet |= {"db", "web"}
        directory = world.folder / APP
        write_file(directory, APART)
        await do(lambda cloud: cloud.apps.up(directory))
        world.processes("db")[0].write(1)
        world.worlds[0].volume_of[1] = f"{APP}-data"
        grouped = await do(mounts_of)
        await do(lambda cloud: cloud.apps.regroup(APP, separate=True, yes=True))
        assert await do(mounts_of) == {}

        await do(lambda _: serve(process, user._terminal))
        send(process, f"apps.rollback({APP!r}, yes=True)")
        result = await do(lambda _: serve(process, user._terminal))
        assert "release=3" in result, result
        assert await do(mounts_of) == grouped
        assert 1 in test_app_backups.rows_of(world)

    with subprocess.Popen(command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            test_app_backups.play(story, is_deployed=False)
        finally:
            process.kill()


def write_newly_effective(directory, **variables):
    """Write a service for each kind of key. One more starts after them, and has the variables."""
    last = {"depends_on": list(NEWLY_EFFECTIVE), "labels": {"a": "b"}}
    services = {
        name: test_app_backups.DB | {"environment": {"SERVICE": name, "VERSION": "0", "START_S": "0"}, "volumes": []} | keys
        for name, keys in (NEWLY_EFFECTIVE | {"last": last}).items()
    }
    services["last"]["environment"] |= variables
    model = {"name": APP, "services": services, "networks": {"inner": {"internal": True}}}
    (directory / "compose.yaml").write_text(json.dumps(model))


def services_with(cloud, field):
    return {spec["app"]["service"] for spec in (vm.record["spec"] for vm in cloud.vms.list()) if spec.get(field)}


def test_keys_that_have_gained_an_effect_keep_the_root_disk(client, monkeypatch):
    command, env = client
    monkeypatch.setattr(sources, "add_layer", lambda *_, **__: {"digest": WITH_MODULES})

    async def story(world, user, do):
        def up(cloud, **options):
            cloud.apps.up(directory, **options)
            return services_with(cloud, "root_revision")

        resources = Resources(vcpus=1, memory_mib=256, disk_gib=1)
        built = ImageBuilt(name="modules", size_bytes=1, built_by=world.node_ids[0], resources=resources, expose=())
        for event in (built, ImageHeld()):
            await world[0].state.append_event(event, WITH_MODULES)
        world.quiet |= {*NEWLY_EFFECTIVE, "last"}
        directory = world.folder / APP
        write_newly_effective(directory)
        await do(lambda _: serve(process, user._terminal))
        send(process, f"apps.up({str(directory)!r}, timeout_s=60)")
        assert "release=1" in await do(lambda _: serve(process, user._terminal))
        await do(lambda cloud: cloud.vms.get(f"{APP}-saved")._change(SnapshotWished(name="before")))
        write_newly_effective(directory, DEFECT="exits")
        with pytest.raises(FormationError, match=r"(?s)last.*was reverted"):
            await do(up)
        write_newly_effective(directory, VERSION="1")
        assert await do(up) == {"last"}
        assert await do(lambda cloud: services_with(cloud, "boot_revision")) == {*NEWLY_EFFECTIVE, "last"}
        assert not await do(lambda cloud: cloud.apps.plan(directory).has_changes)
        for _ in range(2):
            await do(lambda cloud: cloud.apps.rollback(APP, yes=True))
            assert await do(lambda cloud: services_with(cloud, "root_revision")) == {"last"}
        assert await do(lambda cloud: up(cloud, force_recreate=["labelled"])) == {"last", "labelled"}

    with subprocess.Popen(command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            test_app_backups.play(story, is_deployed=False)
        finally:
            process.kill()


def play_with(client, story, **options):
    """Run `story(world, do, old)`, where `old` evaluates an expression with the release's client."""
    command, env = client

    async def whole(world, user, do):
        async def old(expression, at=0):
            send(process, expression)
            return await do(lambda _: serve(process, user._terminal), at)

        world.quiet |= {"db", "web", "worker"}
        await do(lambda _: serve(process, user._terminal))
        await story(world, do, old)

    with subprocess.Popen(command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            test_app_backups.play(whole, is_deployed=False, **options)
        finally:
            process.kill()


def write_services(directory, services, *, version="0", **model):
    def service(name):
        return test_app_backups.DB | {"environment": {"SERVICE": name, "VERSION": version, "START_S": "0"}, "volumes": []}

    model |= {"name": APP, "services": {name: service(name) | keys for name, keys in services.items()}}
    (directory / "compose.yaml").write_text(json.dumps(model))


def offline_in(specs):
    return {spec.app.service for spec in specs if spec.guest and spec.guest.is_offline}


@pytest.mark.parametrize("vm", ["shared", "own"])
def test_a_release_leaves_a_service_offline_until_it_joins_another_network(client, vm):
    async def story(world, do, old):
        def write(version, networks):
            shared = {"volumes": ["files:/files"]} if vm == "shared" else {}
            services = {"db": {"networks": networks} | shared, "web": {"networks": ["inner", "outer"]} | shared}
            model = {"networks": {"inner": {"internal": True}, "outer": {}}, "volumes": {"files": {}}}
            write_services(directory, services | {"worker": {"network_mode": "none"}}, version=version, **model)

        async def check(expression, expected, offline):
            assert expected in await old(expression)
            view = world[0].state.view
            assert offline_in(each.spec for each in view.vms()) == offline
            assert offline_in(each.spec for each in view.app(USER.account_id, APP).releases[-1].services) == offline

        directory = world.folder / APP
        up = f"apps.up({str(directory)!r}, yes=True, timeout_s=60)"
        write("0", ["inner"])
        await do(lambda cloud: cloud.apps.up(directory))
        if vm == "own":
            await do(lambda cloud: cloud.apps.regroup(APP, separate=True, yes=True))
        write("1", ["inner"])
        await check(up, "has_changed=True", {"db", "worker"})
        await check(up, "has_changed=False", {"db", "worker"})
        await check(f"apps.rollback({APP!r}, yes=True)", "has_changed=True", {"db", "worker"})
        await check(f"cloud.vms.get('{APP}-db').update(env={{'VERSION': '9'}}, revert_after_s=0).name", "-db", {"db", "worker"})
        write("2", ["inner", "outer"])
        await check(up, "has_changed=True", {"worker"})
        write_services(directory, {"worker": {"networks": ["inner"]}}, networks={"inner": {"internal": True}})
        await do(lambda cloud: cloud.apps.up(directory, yes=True))
        write_services(directory, {"worker": {"networks": ["inner"]}}, networks={"inner": {}})
        await do(lambda cloud: cloud.apps.up(directory, yes=True))
        assert offline_in(each.spec for each in world[0].state.view.vms()) == set()

    play_with(client, story)


def test_a_release_cannot_transfer_a_service_without_its_root(client):
    async def story(world, do, old):
        write_services(world.folder / APP, {"db": {}})
        await do(lambda cloud: cloud.apps.up(world.folder / APP))
        offer = f"cloud.wish(event.OwnershipTransferred(to={OTHER.account_id!r}), cloud.vms.get('{APP}-db').id)"
        assert "lose the files that it has changed" in await old(offer)

    play_with(client, story)


NO_LAYOUT = pytest.mark.xfail(strict=True, raises=AssertionError, reason="such a client cannot express a larger app VM")


@pytest.mark.parametrize("client", ["0.3.0"], indirect=True)
@pytest.mark.parametrize(
    ("shared", "must_keep_vm"),
    [("", False), pytest.param("", True, marks=NO_LAYOUT), pytest.param(" a", False, marks=NO_LAYOUT)],
)
def test_a_release_restores_an_app_with_many_volumes(client, tmp_path, shared, must_keep_vm):
    mounts, outcomes = dict(CHANGES["many volumes"][0]), []
    mounts["web"] += shared

    async def story(world, do, old):
        write_file(world.folder / APP, mounts)
        await do(lambda cloud: cloud.apps.up(world.folder / APP))
        world.processes("db")[0].write(1)
        world.worlds[0].volume_of[1] = f"{APP}-data"
        await do(lambda cloud: cloud.backups.targets.add("usb", str(tmp_path)))
        await do(lambda cloud: cloud.apps.backup(APP))
        for _ in ("in place", "after down"):
            result = await old(f"apps.restore({APP!r}, source='usb', yes=True)")
            outcomes.append((result, await do(mounts_of)))
            if "has_changed=True" not in result:
                return
            assert 1 in test_app_backups.rows_of(world)
            await do(lambda cloud: cloud.apps.down(APP))

    play_with(client, story)
    for result, containers in outcomes:
        assert "has_changed=True" in result
        assert containers or not must_keep_vm


@pytest.mark.parametrize("client", ["0.3.0"], indirect=True)
def test_a_release_keeps_a_host_folder_that_its_machine_lacks(client, monkeypatch):
    monkeypatch.setattr(World, "has_host_folders", True)

    async def story(world, do, old):
        def write(version, **options):
            service = {"volumes": ["/disk/media:/media:ro"], "x-formation": {"require": {"node": "n0"}} | options}
            write_services(directory, {"web": service}, version=version)

        def shares():
            (vm,) = (each for each in world[0].state.view.vms() if each.spec.name == f"{APP}-web")
            return bool(vm.spec.root_revision), [each.path for each in vm.spec.shares], world[0].state.view.volumes()

        directory = world.folder / APP
        up = f"apps.up({str(directory)!r}, yes=True, timeout_s=60)"
        simulate_hosts(world, monkeypatch, None)
        real_path(world, 0, "/disk/media").mkdir(parents=True)
        write("0", mounts={"/media": "host"})
        await do(lambda cloud: cloud.apps.up(directory, yes=True))
        write("1")
        assert "would mount an empty volume in place of the host folder /disk/media" in await old(up, at=1)
        assert shares() == (False, ["/media"], ())
        assert "release=2" in await old(up)
        assert shares() == (True, ["/media"], ())

    play_with(client, story, node_count=2)
