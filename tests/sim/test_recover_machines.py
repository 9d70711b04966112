"""What `formation recover` does about a lost machine itself: its seat, its membership and its ingress role."""

import json
import shutil
from dataclasses import replace
from functools import partial, partialmethod
from unittest.mock import Mock

import pytest
import trio

from formation.api.dns import GET_INGRESS, LIST_LOST_ROLES, SET_INGRESS_ROLE
from formation.api.node import for_people
from formation.apps.backups.catalog import CLUSTER
from formation.apps.backups.plan import plan_restore
from formation.apps.backups.restore import Restore
from formation.apps.recovery import lost_machines
from formation.apps.recovery.stranded_apps import AppRecovery
from formation.cli.dashboard.recovery import recover
from formation.core.errors import DecodeError, UnavailableError, UsageError
from formation.net.ingress.settings import IngressSettings
from formation.node.features.ingress.role import IngressRoles
from tests.sim.command_line import CommandLine
from tests.sim.nodes.app_backups import rows_of
from tests.sim.nodes.first_machine import take_over
from tests.sim.nodes.inbox import claim
from tests.sim.nodes.plan import APP, Plan
from tests.sim.nodes.run import run
from tests.sim.test_app_backups import DB, more_rows
from tests.unit.node.nodes import OTHER, USER, Nodes, eventually

pytestmark = pytest.mark.slow
deep = pytest.mark.deep("faults")
ACME = "https://acme.invalid/directory"


class Browser:
    """Stands for the channel to a dashboard whose owner confirms everything."""

    def __init__(self):
        self.plans, self.warnings = [], []
        self.warn = self.warnings.append

    def confirm(self, _title, *, plan, **_):
        self.plans.append(plan)

    def report(self, _progress):
        pass


def play(story, *, voter_count, node_count=None, lost=0, admins=None, owners=(), seed=1):
    """Deploy an app on the machine `lost`, and run `story(world, command, do)`. `admins` are the nodes that trust its owner."""
    count = node_count or voter_count

    async def whole(world, user):
        world.admins = dict.fromkeys(range(count) if admins is None else admins, frozenset({USER.account_id}))
        await world.found()
        for index, node in world.running.items():
            await claim(node, dict(owners).get(index, USER))

        async def do(command, at=0):
            return await user._terminal.run(command, at)

        if lost is not None:
            others = [index for index in world.running if index != lost]
            for index in others:
                await world.client(index).post("/v1/cordon", b'{"cordon": "cordoned"}')
            compose = {"name": APP, "x-formation": {"failover": "off"}, "services": {"db": DB}, "volumes": {"data": {}}}
            (user._directory / "compose.yaml").write_text(json.dumps(compose))
            await do(lambda cloud: cloud.apps.up(user._directory, environ={}, yes=True))
            await more_rows(world)
            for index in others:
                await world.client(index).post("/v1/cordon", b'{"cordon": "open"}')
        world.quiet.add("db")
        await trio.sleep(130)
        with pytest.MonkeyPatch.context() as patch:
            await story(world, CommandLine(user._terminal, patch).run, do)
        world.checks.ended.set()

    fields = {"services": {"db": DB}, "stateful": ("db",), "quiet": (), "episodes": (), "sync_slowdown": 5}
    result = run(Plan(seed=seed, node_count=count, voter_count=voter_count, **fields), play=whole)
    assert not result.check, result.describe()


async def lose(world, index):
    world.checks.fault_count += 1
    await world.cut_power(index)


def problems(world, index):
    return [each["text"] for each in for_people(world[index].status.summary()["warnings"]) if "kind" in each]


def voters(world, index):
    return sorted(voter.name for voter in world[index].state.status().voters)


@pytest.mark.parametrize("voter_count", [1, pytest.param(3, marks=deep)])
def test_the_compose_files_of_a_lost_machine_come_back(voter_count, tmp_path):
    async def story(world, command, do):
        (file,) = world.folder.rglob("compose.yaml")
        text, file = file.read_text(), tmp_path / "shop/compose.yaml"
        file.parent.mkdir()
        file.write_text(text)
        await do(lambda cloud: cloud.apps.up(file.parent, environ={}, yes=True))
        await trio.sleep(130)
        shutil.rmtree(file.parent)
        await lose(world, 0)
        status, _, plan = await command("recover", at=1)
        assert (status, f"its Compose files go to {file.parent}" in plan, file.exists()) == (2, True, False), plan
        status, messages = await take_over(world, command, "recover --yes")
        assert (status, file.exists() and file.read_text()) == (0, text), messages
        assert not (await do(lambda cloud: cloud.apps.up(file.parent, environ={}, yes=True), 1)).has_changed

    play(story, voter_count=voter_count, node_count=max(2, voter_count))


def test_one_of_three_voters_leaves_no_problem_and_can_come_back_without_its_old_app():
    async def story(world, command, do):
        rows = rows_of(world)
        await lose(world, 0)
        status, _, plan = await command("recover", at=1)
        assert (status, "n0 is removed from the cluster" in plan, "needs both of the 2" in plan) == (2, True, True), plan
        status, _, messages = await command("recover --yes", at=1)
        assert (status, "Warning" in messages, voters(world, 1), rows_of(world)) == (0, False, ["n1", "n2"], rows), messages
        await trio.sleep(120)
        assert problems(world, 1) == problems(world, 2) == []

        await world.boot_machines(0)
        await trio.sleep(120)
        assert len(world.processes("db")) == 1
        for line in (f"voter admit {world.node_ids[0]}", "voter add n0"):
            assert (f"formation {line}" in messages, (await command(line, at=1))[0]) == (True, 0)
        await eventually(lambda: voters(world, 0) == ["n0", "n1", "n2"])
        assert (len(world.processes("db")), rows_of(world)) == (1, rows)

    play(story, voter_count=3)


def test_one_tap_does_the_same_with_the_same_plan():
    async def story(world, command, do):
        await lose(world, 2)
        plan, browser = (await command("recover"))[2], Browser()
        assert (await do(lambda cloud: recover(cloud, browser, None)))["text"] == "Everything is recovered."
        (shown,) = browser.plans
        assert all(line.partition(" that is ")[0] in plan for line in shown)
        assert (voters(world, 0), len(world.processes("db")), browser.warnings) == (["n0", "n1"], 1, [])

    play(story, voter_count=3, lost=2)


@deep
@pytest.mark.parametrize(
    ("line", "options"),
    [
        ("recover --yes --keep-machines", {"voter_count": 3}),
        ("recover --yes", {"voter_count": 3, "owners": {2: OTHER}}),
        # Three voters would tolerate no Byzantine one.
        ("recover --yes", {"voter_count": 4}),
    ],
)
def test_a_voter_stays_if_its_removal_is_unwanted_or_unsafe(line, options):
    async def story(world, command, _):
        await lose(world, 2)
        status, _, messages = await command(line)
        assert (status, "n2" in voters(world, 0), len(world.processes("db"))) == (0, True, 1), messages
        assert "formation voter remove n2 --dismiss" in messages

    play(story, lost=2, **options)


@deep
def test_a_machine_stays_while_an_app_waits_for_it(monkeypatch):
    async def story(world, command, _):
        await lose(world, 2)
        with monkeypatch.context() as patch:
            patch.setattr("formation.client.stranded.StrandedRecovery._recover", lambda _, item: replace(item, problem="no"))
            status, _, messages = await command("recover --yes")
        assert (status, "n2 stays in the cluster" in messages, len(voters(world, 0))) == (1, True, 3), messages

    play(story, voter_count=3, lost=2)


def test_the_first_machine_approves_its_owners_removal_only_of_a_voter_that_it_cannot_reach():
    async def story(world, command, _):
        await command("voter remove n2 --yes", at=1)
        await trio.sleep(30)
        assert voters(world, 0) == ["n0", "n1", "n2"]
        await command("voter withdraw n2", at=1)
        await lose(world, 2)
        status, _, messages = await command("recover --yes", at=1)
        assert (status, voters(world, 0)) == (0, ["n0", "n1"]), messages

    play(story, voter_count=3, lost=2, admins=(1,))


@deep
def test_a_removal_that_needs_the_other_voter_names_the_command():
    async def story(world, command, _):
        await lose(world, 2)
        status, _, messages = await command("recover --yes", at=1)
        assert (status, "on n0: formation voter approve n2" in messages) == (1, True), messages
        assert ((await command("voter approve n2"))[0], voters(world, 0)) == (0, ["n0", "n1"])

    play(story, voter_count=3, lost=2, admins=(1, 2), owners={0: OTHER})


def test_a_lost_second_machine_without_a_vote_is_dismissed_too():
    async def story(world, command, _):
        await lose(world, 1)
        status, _, messages = await command("recover --yes")
        await trio.sleep(120)
        assert (status, "removed n1" in messages, len(world.processes("db"))) == (0, True, 1), messages
        assert not [text for text in problems(world, 0) if "n1" in text]

    play(story, voter_count=1, node_count=2, lost=1)


@pytest.mark.parametrize("voter_count", [1, pytest.param(3, marks=deep)])
def test_the_end_of_a_lost_machines_backups_is_not_silent(tmp_path, voter_count):
    async def story(world, command, do):
        await do(lambda cloud: (cloud.backups.targets.add("usb", str(tmp_path)), cloud.apps.backup(APP)))
        await lose(world, 0)
        status, messages = await take_over(world, command, "recover --yes")
        assert (status, "the target usb gets no backups without n0" in messages) == (0, True), messages
        status, _, messages = await command(f"recover --from {tmp_path} --yes", at=1)
        assert (status, "gets no backups" in messages) == (0, False), messages
        status, output, messages = await command(f"app backup {APP} -o json", at=1)
        assert (status, output.count('"usb"')) == (0, 1), messages
        await trio.sleep(120)
        assert problems(world, 1) == []

    play(story, voter_count=voter_count, node_count=max(2, voter_count))


def test_a_target_is_no_problem_while_a_recovery_starts_the_apps_before_it(tmp_path, monkeypatch):
    async def story(world, command, do):
        await do(lambda cloud: (cloud.backups.targets.add("usb", str(tmp_path)), cloud.apps.backup(APP)))
        await lose(world, 0)
        seen, wait_until_back = [], AppRecovery.wait_until_back

        def slowly(*arguments):
            lost_machines.time.sleep(120)
            seen.extend(problems(world, 1))
            return wait_until_back(*arguments)

        monkeypatch.setattr(AppRecovery, "wait_until_back", slowly)
        status, messages = await take_over(world, command, f"recover --from {tmp_path} --yes")
        assert status == 0, messages
        assert [text for text in seen if "usb" in text] == ["the recovery has not brought back backup target usb"]

    play(story, voter_count=1, node_count=2)


async def write_and_wait(world):
    world.quiet.clear()
    await more_rows(world)
    world.quiet.add("db")
    await trio.sleep(700)


async def outdate_the_copy(world, do, usb, change=None):
    """The second machine is off while the first one writes, makes a backup, and is lost. Return the rows of that backup."""
    await do(lambda cloud: (cloud.backups.targets.add("usb", str(usb), every_s=86400), cloud.apps.backup(APP)))
    await lose(world, 1)
    if change is not None:
        await do(change)
    await write_and_wait(world)
    await do(lambda cloud: cloud.apps.backup(APP))
    rows = rows_of(world)
    await lose(world, 0)
    await world.boot_machines(1)
    await eventually(lambda: 1 in world.running)
    return rows


@pytest.mark.parametrize("edition", ["second", pytest.param("first", marks=deep)])
def test_an_app_and_its_files_continue_from_a_backup_that_is_newer_than_its_copy(tmp_path, monkeypatch, edition):
    """The first edition of the files comes from the cluster, if those in the backup cannot be read."""
    usb, file = tmp_path / "usb", tmp_path / "shop/compose.yaml"
    restore = Mock(wraps=Restore)
    monkeypatch.setattr("formation.apps.recovery.stranded_apps.Restore", restore)
    if edition == "first":
        monkeypatch.setattr("formation.apps.recovery.project_files.saved_project", Mock(side_effect=DecodeError("bad files")))

    async def story(world, command, do):
        compose = json.loads(next(world.folder.rglob("compose.yaml")).read_text())
        usb.mkdir()
        file.parent.mkdir()

        def deploy(cloud, edition="second"):
            compose["services"]["db"]["environment"] |= {"EDITION": edition}
            file.write_text(json.dumps(compose))
            return cloud.apps.up(file.parent, environ={}, yes=True)

        await do(partial(deploy, edition="first"))
        await trio.sleep(130)
        rows = await outdate_the_copy(world, do, usb, deploy)
        shutil.rmtree(file.parent)
        assert "usb of n0 may have newer backups" in (await command("recover", at=1))[2]
        status, messages = await take_over(world, command, f"recover --from {usb} --yes --timeout 7m")
        assert (status, rows_of(world), "newer than its copy" in messages) == (0, rows, True), messages
        assert (f"{APP}: its backup has release 3, {APP}-data" in messages, restore.call_args.args[-1]) == (True, 420), messages
        assert (edition in file.read_text(), "only older Compose files" in messages) == (True, edition == "first")
        result = await do(lambda cloud: cloud.apps.up(file.parent, environ={}, yes=True), 1)
        assert result.has_changed == (edition == "first")

    play(story, voter_count=1, node_count=2)


@deep
def test_an_app_continues_from_a_copy_that_is_newer_than_its_backup(tmp_path):
    async def story(world, command, do):
        await do(lambda cloud: (cloud.backups.targets.add("usb", str(tmp_path), every_s=86400), cloud.apps.backup(APP)))
        await write_and_wait(world)
        rows = rows_of(world)
        await lose(world, 0)
        assert "usb of n0 may have newer backups" in (await command("recover", at=1))[2]
        status, messages = await take_over(world, command, f"recover --from {tmp_path} --yes")
        assert (status, rows_of(world), "newer than its copy" in messages) == (0, rows, False), messages

    play(story, voter_count=1, node_count=2)


def refuse_backups(patch, error):
    def refuse(session, source, *arguments, **options):
        if source not in (None, CLUSTER):
            raise error
        return plan_restore(session, source, *arguments, **options)

    patch.setattr("formation.apps.recovery.stranded_apps.plan_restore", refuse)


def damage_packs(target):
    for pack in (each for each in target.rglob("*") if "packs" in each.parts and each.is_file()):
        pack.write_bytes(bytes(pack.stat().st_size))


@pytest.mark.parametrize("fault", ["data", pytest.param("plan", marks=deep)])
def test_the_older_copy_replaces_a_newer_backup_that_is_damaged(tmp_path, monkeypatch, fault):
    async def story(world, command, do):
        copied = rows_of(world)
        assert await outdate_the_copy(world, do, tmp_path) != copied
        if fault == "plan":
            refuse_backups(monkeypatch, DecodeError("bad record"))
        else:
            damage_packs(tmp_path)
        status, messages = await take_over(world, command, f"recover --from {tmp_path} --yes")
        assert (status, rows_of(world), messages.count("because its last backup is damaged")) == (0, copied, 1), messages

    play(story, voter_count=1, node_count=2)


@deep
@pytest.mark.parametrize("takes_copy", [False, True])
def test_the_owner_chooses_the_older_copy_or_waits_for_a_backup_that_may_still_work(tmp_path, takes_copy):
    async def story(world, command, do):
        copied = rows_of(world)
        saved = await outdate_the_copy(world, do, tmp_path)
        with pytest.MonkeyPatch.context() as patch:
            refuse_backups(patch, UnavailableError("the disk does not respond"))
            status, messages = await take_over(world, command, f"recover --from {tmp_path} --yes")
        assert (status, world.processes("db"), "recover without --from" in messages) == (1, [], True), messages
        status, _, messages = await command("recover --yes" + f" --from {tmp_path}" * (not takes_copy), at=1)
        assert (status, rows_of(world)) == (0, copied if takes_copy else saved), messages

    play(story, voter_count=1, node_count=2)


async def configure_role(world, index):
    """Simulated nodes have no configuration file, and run no task that uses the machine."""
    node = world[index]
    node.network.ingress.configure(IngressSettings(is_on=True, https_port=8443, acme=ACME, port_ranges=((5432, 5432),)))
    with trio.move_on_after(5):
        await IngressRoles(node.local, node.network.ingress, node.owners).run()


def role_of(world, index):
    settings = world[index].network.ingress.settings
    return settings.is_on, settings.https_port, settings.acme, settings.port_ranges


def test_a_survivor_takes_the_ingress_role_over_for_good_until_its_owner_drops_it():
    async def story(world, command, do):
        await configure_role(world, 0)
        role = role_of(world, 0)
        assert "ingress" not in (await command("recover", at=1))[2]
        world.destroyed.add(0)
        await lose(world, 0)
        status, _, plan = await command("recover", at=1)
        assert (status, "It restores the ingress role of n0" in plan, f"the terms of {ACME}" in plan) == (2, True, True), plan
        assert not role_of(world, 1)[0]
        status, messages = await take_over(world, command, "recover --yes")
        assert (status, role_of(world, 1)) == (0, role), messages
        await world.kill(1)
        await world.boot_machines(1)
        await eventually(lambda: 1 in world.running and world[1].state.status().has_quorum)
        assert role_of(world, 1) == role
        assert (await command("net drop-ingress", at=1))[0] == 0
        assert not (await do(lambda cloud: cloud.api.fetch(GET_INGRESS), 1))["is_ingress"]
        assert await do(lambda cloud: cloud.api.fetch(LIST_LOST_ROLES, USER.account_id), 1) == {"roles": []}

    play(story, voter_count=1, node_count=2)


def test_a_new_machine_gets_the_ingress_role_from_a_backup(tmp_path, monkeypatch):
    roles = []

    async def old(world, command, do):
        await configure_role(world, 0)
        roles.append(role_of(world, 0))
        await do(lambda cloud: (cloud.backups.targets.add("usb", str(tmp_path)), cloud.apps.backup(APP)))

    async def new(world, command, do):
        status, _, messages = await command(f"recover --from {tmp_path} --yes")
        assert (status, "It restores the ingress role of n0" in messages, [role_of(world, 0)]) == (0, True, roles), messages
        role = {"node_id": "", "node": "", "http_port": 80, "https_port": 443, "trusted_proxies": ["::1%\n  bind :22"]}
        with pytest.raises(UsageError, match="trusted proxy is invalid"):
            await do(lambda cloud: cloud.api.post(SET_INGRESS_ROLE, USER.account_id, body={"role": role}))

    with monkeypatch.context() as patch:
        patch.setattr(Nodes, "__init__", partialmethod(Nodes.__init__, first_key=100))
        play(old, voter_count=1)
    play(new, voter_count=1, lost=None, seed=2)


@pytest.mark.parametrize("flags", ["", pytest.param("--keep-machines", marks=deep)])
def test_a_restore_does_not_take_the_backups_that_a_cut_off_machine_goes_on_making(tmp_path, flags):
    async def story(world, command, do):
        await do(lambda cloud: cloud.backups.targets.add("nas", str(tmp_path), every_s=60))
        world.checks.fault_count += 1
        world.partition(0)
        await trio.sleep(130)
        world.checks.allow_recovery("db", world.processes("db")[0].vm_id, is_empty=False)
        await command(f"recover --yes {flags}", at=1)
        await do(lambda cloud: cloud.backups.targets.add("nas2", str(tmp_path)), 1)
        await trio.sleep(200)
        plan = await do(lambda cloud: cloud.apps.plan_restore(APP), 1)
        assert plan.found.backup.node_name == "n1"
        with pytest.raises(UsageError, match=r"machine n0 .* has also made backups"):
            await do(lambda cloud: cloud.apps.restore(APP), 1)

    play(story, voter_count=3)
