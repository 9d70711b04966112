"""The planner of a release changes an app with an app VM, on simulated nodes. Its services stay containers with their data."""

import json
import os
import pickle
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from tests.e2e.test_upgrade import RELEASES_WITH_APPS, unpack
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


@pytest.fixture(scope="module", params=RELEASES_WITH_APPS)
def client(request, tmp_path_factory):
    env = os.environ | unpack(RELEASES_WITH_APPS[request.param], tmp_path_factory.mktemp("source"))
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
