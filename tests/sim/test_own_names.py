"""No text for an app's owner has a generated name, except in a command. The names themselves stay as they were."""

import json
import re

import pytest
import trio

from formation.node.feature import Feature
from formation.node.owner.problem import Problem
from tests.sim import test_app_backups
from tests.sim.command_line import CommandLine
from tests.sim.generated_names import check_command, leaks
from tests.sim.nodes.plan import APP
from tests.unit.node.nodes import USER, eventually

pytestmark = pytest.mark.slow

LIFE = """
    plan
    up
    backup target add usb {usb}
    app backup
    app restore --list
    app restore --yes
    app restore --volume ./templates --yes
    backup create shop-db
    backup restore shop-db --yes
    app clone shop twin
    down -p twin --yes
    app backup
    app drill
    edit
    up --rehearse
    app rollback
    app history
    compose stop
    compose start
    compose rm -sfv web
    up
    app regroup --separate --yes
    app regroup --yes
    status
    down
    up
    down --volumes => 2
    down --volumes --yes
"""


def compose_file(version):
    def service(name, **fields):
        environment = {"SERVICE": name, "VERSION": version, "START_S": "0"}
        return {"image": "example.org/service", "environment": environment, **fields}

    services = {
        "db": service("db", expose=test_app_backups.DB["expose"], volumes=["postgres_data:/data"]),
        "web": service("web", volumes=["./templates:/templates", "/cache"]),
    }
    return json.dumps({"name": APP, "services": services, "volumes": {"postgres_data": {}}})


def play(monkeypatch, story):
    """Run `story(world, run)`. `run` returns all that a command prints, which must have no generated name unless it is raw."""

    async def whole(world, user, _):
        world.quiet |= {"db", "web"}
        commands = CommandLine(user._terminal, patch)
        patch.chdir(world.folder / APP)
        await trio.Path("compose.yaml").write_text(compose_file("0"))

        async def run(line, *, status=0, is_raw=False):
            found, out, err = await commands.run(line)
            assert found == status or status is None, f"{line}\n{out}{err}"
            assert is_raw or not leaks(out + err), f"{line}\n{out}{err}"
            return out + err

        await story(world, run)

    with monkeypatch.context() as patch:
        test_app_backups.play(whole, is_deployed=False)


def test_the_check_finds_each_kind_of_name():
    text = "shop--vm lacks roun--templat-xly7bj, shop-web-tqx7fo and share folder-1bcad0: formation vm show shop--vm"
    assert len(leaks(text)) == 4


def test_the_check_of_every_command_can_fail():
    check_command(["vm", "stop", "shop--vm"], "shop--vm is stopped\n", "Hint: name shop--drill")
    with pytest.raises(AssertionError, match="shop--vm"):
        check_command(["up"], "", "shop--vm runs on n0")


def test_commands_and_problems_have_the_owners_names(monkeypatch):
    async def story(world, run):
        assert "created volume ./templates" in await run("up")
        node = world[0]
        volumes = [each["name"] for each in json.loads(await run("volume list -o json", is_raw=True))]
        assert len(leaks(" ".join(volumes))) == 3
        app_vm = next(vm for vm in node.local.state.view.vms() if vm.spec.is_app_vm)
        reported, hint = f"shop--vm lacks volume {', volume '.join(sorted(volumes))}", "formation vm show shop--vm"
        text = node.local.text_about(app_vm, reported)
        problem = Problem(kind="copy", text=text, hint=hint, account=USER.account_id, delay_s=0)
        node.diagnostics.add(Feature(name="test", problems=[lambda: [problem]]))

        expected = "shop's VM lacks volume ./templates, volume postgres_data, volume web:/cache"
        await eventually(node.diagnostics.problems.ongoing)
        # Notifications are made of these.
        assert [(each.text, each.hint) for each in node.diagnostics.problems.ongoing()] == [(expected, hint)]
        assert expected in await run("api GET /v1/overview")
        assert f"Warning: {expected}\nHint: {hint}" in await run("status")
        assert "shop's VM: no copy" in await run("doctor", status=None)

        assert "volume postgres_data" in await run("down --volumes", status=2)
        assert "volume postgres_data" in await run("down --volumes -o json", status=2)
        planned = json.loads(await run("plan -o json", is_raw=True))
        assert sorted(each["name"] for each in planned["volumes"]) == sorted(volumes)
        removal = re.search(r"formation (volume remove \S+)", await run("down"))
        await run(f"{removal[1]} --yes", is_raw=True)

    play(monkeypatch, story)


@pytest.mark.deep("faults")
def test_a_whole_life_has_only_the_owners_names(monkeypatch, tmp_path):
    async def story(_, run):
        for line in LIFE.format(usb=tmp_path).strip().splitlines():
            command, _, status = line.strip().partition(" => ")
            if command == "edit":
                await trio.Path("compose.yaml").write_text(compose_file("1"))
            else:
                await run(command, status=int(status or 0))

    play(monkeypatch, story)


def test_a_placement_and_a_drain_have_the_owners_names(monkeypatch):
    async def story(world, run):
        await run("up")
        await run("down")
        # The node releases the volumes after the command has returned.
        await trio.sleep(2)
        assert "the volume of ./templates" in await run("drain")
        listed = json.loads(await run("volume list -o json", is_raw=True))
        volume = next(each["name"] for each in listed if "templat" in each["name"])
        image = json.loads(await run("image list -o json", is_raw=True))[0]["digest"]
        preview = await run(f"vm create {image} --volume {volume}:/data --dry-run", status=None, is_raw=True)
        assert "volume ./templates is on n0" in preview, preview

    play(monkeypatch, story)


def test_a_command_reads_the_names_of_an_unchanged_app_once(monkeypatch):
    async def story(_, run):
        await run("up")
        requests = await run("compose stop --verbose", is_raw=True)
        assert len(re.findall(r"GET /v1/claims\S* at ", requests)) > 1, requests
        assert len(re.findall(r"GET \S*prefix=net\S* at ", requests)) == 1, requests

    play(monkeypatch, story)
