import json, trio, pytest
from tests.sim.test_absent_machine import *
from tests.sim.test_app_backups import problems
@pytest.mark.parametrize("case", ["split", "split-first", "stopped", "down"])
def test_x(tmp_path, case):
    async def story(world, user, do):
        for node in world.running.values():
            await claim(node)
        db = DB | {"x-formation": {"vm": "own", "require": {"node": "n1"}}}
        services = {"db": db}
        if "split" in case:
            services["web"] = {"image": DB["image"], "environment": {"SERVICE": "web", "VERSION": "x", "START_S": "0", "PASSWORD": "p"}, "x-formation": {"vm": "own", "require": {"node": "n0"}}}
        (user._directory / "compose.yaml").write_text(json.dumps({"name": APP, "services": services, "volumes": {"data": {}}}))
        await do(lambda cloud: cloud.apps.up(user._directory, environ={}, yes=True))
        await trio.sleep(70)
        await do(lambda cloud: cloud.backups.targets.add("usb", str(tmp_path), every_s=60), 1)
        if case != "split-first":
            await trio.sleep(30)
        world.quiet.update(["db", "web"])
        if case == "down":
            await do(lambda cloud: cloud.apps.down(APP))
        if case == "stopped":
            await do(lambda cloud: cloud.apps.stop(APP))
        await world.cut_power(0)
        await trio.sleep(200)
        print("PROBLEMS", problems(world, 1), shown(world, 1), len(list(tmp_path.glob("backups/*/*"))))
        print("RESULT", await do(lambda cloud: cloud.apps.backup(APP), 1))
    play(story, node_count=2, is_deployed=False)
