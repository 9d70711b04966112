"""Every command that restores finds a service's points after its VM has been replaced."""

import json
from base64 import b64decode

import pytest
import trio

from formation.cli.main import run_command_line
from formation.client.copies.resolver import Resolver
from formation.core.crypto.keys import write_key_file
from tests.runner.tiers import sweep
from tests.sim.nodes.app_backups import rows_of
from tests.sim.nodes.plan import APP
from tests.sim.test_app_backups import more_rows, play

pytestmark = pytest.mark.slow


@pytest.fixture
def formation(tmp_path, monkeypatch, capsys):
    """Returns a function that makes a command for `do`, which returns the output."""
    monkeypatch.setenv("FORMATION_ACCOUNT_KEY", str(key := tmp_path / "account.key"))

    def command(line, status=0):
        def run(cloud):
            if not key.exists():
                write_key_file(key, cloud.signer.key)
            capsys.readouterr()
            ended, (out, err) = run_command_line(line.split()), capsys.readouterr()
            assert ended == status, out + err
            return out if "-o json" in line else out + err

        return run

    return command


async def replaced(world, user, do):
    """Take the point `good`, and replace the VM twice. Return the point, and rows from after it."""
    point = await do(lambda cloud: cloud.backups.create(cloud.vms.get("shop-db").id, name="good"))
    later = await more_rows(world)
    await user.redeploy("db")
    await more_rows(world)
    await user.redeploy("db")
    return point, later


def test_a_service_returns_to_a_point_of_an_earlier_vm():
    async def story(world, user, do):
        point, later = await replaced(world, user, do)
        vm_id = await do(lambda cloud: cloud.vms.get("shop-db").id)
        await do(lambda cloud: cloud.vms.get(vm_id).stop().wait("stopped"))
        saved = world.checks.allow_restore("db", vm_id, b64decode(point["root"]))
        await do(lambda cloud: cloud.vms.get("shop-db").recover(point="good"))
        await more_rows(world)
        assert (set() < saved <= rows_of(world), later & rows_of(world)) == (True, set())
        assert await user.up()

    play(story, vm="own")


@pytest.mark.parametrize("source", sweep(["own", "earlier"], "faults"))
@pytest.mark.parametrize("layout", ["own", "shared"])
def test_down_and_up_complete_a_restore_whose_vm_was_never_started(source, layout):
    def restore_without_start(cloud):
        with pytest.MonkeyPatch.context() as patch:
            vm = cloud.vms.get("shop-db")
            patch.setattr(type(vm), "start", lambda _: None)
            vm.recover(point="good")

    async def story(world, user, do):
        point = await do(lambda cloud: cloud.backups.create(cloud.vms.get("shop-db").id, name="good"))
        later = await more_rows(world)
        if source == "earlier":
            await user.redeploy("db")
        vm_id = await do(lambda cloud: cloud.vms.get("shop-db").id)
        await do(lambda cloud: cloud.backups.create(vm_id))
        await do(lambda cloud: cloud.vms.get(vm_id).stop().wait("stopped"))
        saved = world.checks.allow_restore("db", vm_id, b64decode(point["root"]))
        await do(restore_without_start)
        await do(lambda cloud: cloud.apps.down(APP))
        await trio.sleep(60)
        assert await user.up(), user.last_error
        await more_rows(world)
        assert (set() < saved <= rows_of(world), later & rows_of(world)) == (True, set())

    play(story, vm=layout)


def test_the_history_is_listed_and_the_hints_lead_back_to_it(formation):
    async def story(world, user, do):
        point, later = await replaced(world, user, do)
        for line in ("backup restore shop", "vm restore shop good", "vm recover shop", "volume recover shop"):
            assert "formation app restore shop --list" in await do(formation(line, status=5))
        for line in (
            "backup restore shop-db good",
            "backup restore {set_id} good",
            "vm restore shop-db good",
            "vm recover shop-db --point {number}",
        ):
            refusal = await do(formation(line.format(**point), status=2))
            assert f"start from point {point['number']} of the deleted VM shop-db" in refusal
        await do(lambda cloud: cloud.apps.down(APP))
        await trio.sleep(2)
        rows = json.loads(await do(formation("backup list shop-db -o json")))
        assert len({row["set_id"] for row in rows}) == 3
        assert [row["number"] for row in rows] == sorted({row["number"] for row in rows})
        assert "volume history" in rows[0]["kept_by"]
        assert "formation app restore shop --list" in await do(formation("backup list shop-db"))
        hint = await do(lambda cloud: Resolver(cloud.api, cloud.signer.account_id).app_command("shop-db", point))
        saved = world.checks.allow_restore("db", "", b64decode(point["root"]))
        await do(formation(f"{hint.removeprefix('formation ')} --yes"))
        assert (saved <= rows_of(world), later & rows_of(world)) == (True, set())
        await do(formation("backup create shop-db"))
        await do(formation("backup remove shop-db good --yes"))
        await do(formation("backup restore shop-db good --yes", status=5))

    play(story)
