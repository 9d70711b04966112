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
from tests.sim.nodes.plan import APP
from tests.sim.nodes.world import IMAGES
from tests.unit.node.nodes import USER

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
        assert await do(lambda cloud: up(cloud, force_recreate=["labelled"])) == {"last", "labelled"}

    with subprocess.Popen(command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            test_app_backups.play(story, is_deployed=False)
        finally:
            process.kill()
