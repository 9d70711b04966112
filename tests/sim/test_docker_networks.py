"""Several projects and the command line agree on which network a Docker name means."""

import json

import pytest

from tests.sim.command_line import CommandLine
from tests.sim.test_following import story
from tests.sim.test_slow_dependency import service
from tests.unit.node.nodes import USER

pytestmark = pytest.mark.slow


class Home:
    def __init__(self, owner):
        self.owner, self.line = owner, CommandLine(owner.terminal, owner.patch)

    async def run(self, line, status=0):
        found, out, err = await self.line.run(line)
        assert found == status, out + err
        return out + err

    async def up(self, name, *external, flags="", status=0):
        file = self.owner.directory / f"{name}.yaml"
        web = service("other", START_S="0") | {"networks": ["default", *external]}
        file.write_text(json.dumps({"services": {"web": web}, "networks": {each: {"external": True} for each in external}}))
        return await self.run(f"up -p {name} -f {file} {flags}", status)

    def vm(self, app):
        return next(vm for vm in self.owner.view.vms() if vm.spec.name == f"{app}-web")

    def common(self, one, other):
        return set(self.vm(one).spec.networks) & set(self.vm(other).spec.networks)

    def entries(self):
        return [each.key for each in self.owner.view.values_below("net/") if each.account == USER.account_id]


@story()
async def test_a_default_network_is_not_the_network_with_the_name_of_its_project(owner):
    home = Home(owner)
    await home.up("proxy")
    assert "write `name: proxy_default`" in await home.up("guest", "proxy")
    await home.up("friend", "proxy_default")
    assert (home.common("proxy", "guest"), home.common("proxy", "friend")) == (set(), {"proxy"})
    await home.run("down -p proxy --volumes --yes")
    await home.up("proxy", "proxy")
    assert home.common("proxy", "friend") == {"proxy"}
    assert home.common("proxy", "guest") - {"proxy"}

    await home.run("net create media")
    await home.up("media")
    assert "media" not in home.vm("media").spec.networks
    assert "network Edge_Net does not exist" in await home.up("media", "Edge_Net", status=6)
    await home.up("media", "Edge_Net", flags="--yes")
    await home.run("down -p media --volumes --yes")
    await home.run("net delete media")
    await home.run("net delete Edge_Net")
    assert not [key for key in home.entries() if "media" in key or "edge" in key]


@story()
async def test_apps_of_an_earlier_release_keep_their_merged_network_without_a_restart(owner):
    home = Home(owner)
    await home.up("proxy")
    await home.up("guest", "proxy_default")
    for key in home.entries():
        if key.endswith("/docker") or key.startswith("net/any/"):
            await home.run(f"value remove {key}")
    assert "nothing has changed" in await home.up("guest", "proxy")
    output = await home.up("proxy", "proxy")
    assert "nothing has changed" in output
    assert "stay one network" in output
    for app in ("guest", "proxy"):
        await home.run(f"down -p {app}")
    await home.up("proxy")
    await home.up("guest", "proxy")
    assert home.common("proxy", "guest") == {"proxy"}


@story()
async def test_the_second_app_of_an_external_volume_is_refused_with_the_alternatives(owner):
    home, file = Home(owner), owner.directory / "media.yaml"
    web = service("other", START_S="0") | {"volumes": ["media:/media"]}
    file.write_text(json.dumps({"services": {"web": web}, "volumes": {"media": {"external": True}}}))
    await home.run("volume create media 1GiB")
    await home.run(f"up -p one -f {file}")
    assert "in use by the app one, and two apps cannot mount one volume" in await home.run(f"up -p two -f {file}", 6)
