"""Released commands, routes and methods treat a container as the VM `APP-SERVICE`.

Each script also runs with a VM for each service, which shows that it expects what was released. A line is a command, or after
`py` an expression. It must succeed, and print what follows `=>`. With `friend`, another account runs it.
"""

import json
import re

import pytest
import trio

from formation.cli.app import make_command
from formation.client.vms.handle import Vm
from formation.core.errors import FormationError
from tests.sim import test_app_backups, test_service_backups
from tests.sim.command_line import CommandLine
from tests.sim.nodes.plan import APP
from tests.unit.node.nodes import OTHER, USER, eventually

pytestmark = [pytest.mark.slow, pytest.mark.deep("releases")]

SCRIPTS = {
    "reads": """
        vm list --app shop => shop-db
        vm show shop-db => at /data
        vm why shop-db => n0
        vm wait shop-db
        vm port shop-web => :
        vm logs shop-db
        vm events shop-db => vm.ready
        vm volume list shop-db => /data
        volume show shop-data => shop-db at /data
        api GET /v1/vms/shop-db => /data
        api GET /v1/vms/shop-db/logs
        events --vm shop-db --since 1h => vm.ready
        api GET /v1/vms/shop-db/why => n0
        api GET /v1/vms/shop-db/grants
        api GET /v1/vms/shop-db/routing
        py cloud.volumes.get("shop-data").vm_id == db.id => True
        py db.refresh().look().phase => running
        py list(db.logs())
    """,
    "lifecycle": """
        vm pause shop-db => paused
        vm resume shop-db => running
        vm stop shop-db => stopped
        vm wait shop-db --for stopped
        py web.phase => running
        vm start shop-db => running
        vm restart shop-db => running
        vm sleep shop-db => sleeping
        vm wake shop-db => running
        vm sleep shop-db
        vm stop shop-db => stopped
        py db.start().wait_ready().sleep().wake().stop().wait("stopped").start().wait_ready()
        node evict shop-db --yes
        vm wait shop-db --for stopped
        node permit shop-db
        vm start shop-db => running
    """,
    "updates": """
        vm update shop-db --env A=b
        vm rollback shop-db
        py db.record["spec"]["env"] => {}
        vm update shop-db --publish 19200:80 --workdir /tmp --fresh-root --no-revert
        vm port shop-db 80 => 19200
        vm update shop-db --no-publish --no-revert
        vm update shop-db --failover 90s --keep-daily 30 --sleep-after 2h --only-on n0
        py [db.record["spec"][name] for name in ("failover_s", "sleep_after_s")] => [90, 7200]
        vm update shop-db --anywhere --failover off --sleep-after off
        vm resize shop-db --memory 300MiB --cpus 2 --disk 20GiB
        py db.phase, min(vm.record["spec"]["vcpus"] for vm in cloud.vms.list() if vm.record["spec"]["volumes"]) => running', 2
        py db.update(env={"A": "c"}).set_secrets({"key": b"x"}).rollback()
        py db.restrict(["n0"]).restrict([]).set_sleep_after(600).set_copies(2)
        vm rename shop-db store
        vm restart store => running
        vm rename store shop-db
        up --yes
    """,
    "volumes": """
        vm volume add shop-web extra 1GiB
        vm volume grow shop-web extra 2GiB
        vm volume list shop-web => 2GiB
        vm volume remove shop-web extra --yes
        vm volume add shop-web kept 1GiB
        volume keep shop-web kept
        volume grow kept 2GiB
        volume detach kept
        py cloud.volumes.get("kept").state => detached
        volume attach kept shop-db --path /kept --read-only
        py db.phase => running
        py cloud.volumes.detach("kept") and cloud.volumes.wait_released("kept").state => detached
        py cloud.volumes.attach("kept", web.id).vm_id == web.id => True
    """,
    "deletion": """
        vm delete shop-db --yes
        py cloud.volumes.wait_released("shop-data").state => detached
        up
        volume show shop-data => shop-db at /data
        py db.delete()
        volume remove shop-data --yes
        py [vm.stop().wait("stopped") for vm in cloud.vms.list()]
        py [vm.start() for vm in cloud.vms.list()]
        py [vm.delete() for vm in cloud.vms.list()]
        py [vm.name for vm in cloud.vms.list()] => []
        up --yes
    """,
    "options": f"""
        vm update shop-db --failover 90s --when-cut-off run
        py db.record["spec"]["when_cut_off"] => run
        vm update shop-db --copies 0 --copy-every 5m --keep-hourly 3 --keep-deleted 3d
        py db.record["spec"]["copies"]["hourly"] => 3
        vm update shop-db --user 1 --entrypoint sh --stop-timeout 3s --secret key=@compose.yaml --revert-after 1m
        vm rollback shop-db --fresh-root
        vm logs shop-db --timestamps --since 1h --tail 5
        vm stop shop-db shop-web
        vm resize shop-db --memory 200MiB
        vm volume grow shop-db shop-data 30GiB
        vm start shop-web shop-db
        vm restart shop-web shop-db
        vm recover --all --yes
        py cloud.volumes.get("shop-data").node, bool(db.address), bool(web.ports) => n0', True, True
        grant give shop-db {OTHER.account_id} operator
        friend vm pause shop-db
        friend vm resume shop-db
        friend vm restart shop-db
        friend vm logs shop-db
        grant give shop-db {OTHER.account_id} manager
        friend vm recover shop-db --to n0 --empty --yes
        friend vm rename shop-db store
        friend vm delete store --yes
    """,
    "jobs": """
        job list => shop-cron
        job run shop-cron
        job runs shop-cron => exited (0)
        job logs shop-cron
        vm update shop-cron --schedule "0 4 * * *" --job-timeout 5m
        py cron.run_now() and cron.wait_completed() => 0
        py len(cron.runs()), list(cron.run_output()) => 2
        vm stop shop-cron
        vm start shop-cron
    """,
    "networks": """
        net create back
        net attach shop-db back
        net show back => shop-db
        net allow shop-db 80
        net deny shop-db 22
        net reset shop-db
        net detach shop-db back
        net publish shop-web --tcp 15432
        dns set sign shop-web
    """,
    "grants": f"""
        grant give shop-db {OTHER.account_id} manager
        grant list shop-db => manager
        friend vm stop shop-db
        friend vm start shop-db
        friend vm update shop-db --env A=b --no-revert
        friend vm resize shop-db --memory 300MiB --disk 20GiB
        friend vm volume add shop-db extra 1GiB
        friend vm volume grow shop-db extra 2GiB
        friend vm volume remove shop-db extra --yes
        compose stop
        friend vm start shop-db => running
        py web.phase => stopped
        grant revoke shop-db {OTHER.account_id}
    """,
    "grants on all": f"""
        grant give shop-db {OTHER.account_id} manager
        grant give shop-web {OTHER.account_id} manager
        grant give shop-cron {OTHER.account_id} manager
        friend vm sleep shop-db => sleeping
        friend vm wake shop-db
        friend vm migrate shop-db => running
        friend vm update shop-db --failover 90s --sleep-after 2h
    """,
    "transfer": f"""
        vm update shop-web --env SERVICE=web --env VERSION=0 --env START_S=0 --no-revert
        vm transfer shop-web {OTHER.account_id} --yes
        friend vm accept shop-web --yes
        friend vm wait shop-web
        friend vm restart shop-web => running
        py web.owner, db.phase => {OTHER.account_id}', 'running
        friend vm delete shop-web --yes
        up
    """,
    "recovery": """
        vm volume add shop-web extra 1GiB
        backup create shop-db
        vm recover shop-db --to n0 --yes => running
        vm recover shop-db --to n0 --empty --yes => running
        py db.recover(to="n0", empty=True).wait_ready()
        disk list => shop-d
    """,
    "moves": """
        vm migrate shop-db => running
        py db.phase => running
        vm update shop-db --env A=b
        vm stop shop-db
        vm migrate shop-db => shop-db is stopped
        vm start shop-db => running
    """,
    "data": """
        vm snapshot create shop-db one
        vm snapshot create shop-web one
        vm snapshot list shop-db => one
        vm restore shop-db one --yes
        vm clone shop-web twin
        vm snapshot remove shop-db one
        backup create shop-db --name first
        backup list shop-db => first
        backup export shop-db first db.backup --no-image
        backup restore shop-db first --yes
        vm recover shop-db --point first --yes
        py db.recover(point="first").wait_ready()
        backup remove shop-db first --yes
    """,
}
# These need a stream or a real disk, and run in tests/e2e/releases.
END_TO_END = {"vm exec", "vm cp", "vm ssh", "vm console", "vm top", "backup ls"}


def compose_file(layout, web):
    def service(name, **fields):
        return {"image": "example.org/service", "environment": {"SERVICE": name, "VERSION": "0", "START_S": "0"}, **fields}

    (port,) = test_app_backups.DB["expose"]
    services = {
        "db": service("db", expose=[port], volumes=["data:/data"]),
        "web": service("web", ports=[str(port)]) | web,
        "cron": service("cron") | {"x-formation": {"schedule": "0 3 1 1 *"}},
    }
    return json.dumps({"name": APP, "services": services, "volumes": {"data": {}}, "x-formation": {"vm": layout}})


def evaluate(expression, cloud):
    vms = {vm.name.removeprefix(f"{APP}-"): vm for vm in cloud.vms.list()}
    try:
        return 0, str(eval(expression, {"cloud": cloud, **vms})), ""
    except FormationError as exc:
        return exc.exit_status, "", exc.message


def play(script, layout, monkeypatch, *, node_count=1, **web):
    """Run a script on a new app, and return what each line has printed."""
    faults, outputs = [], []

    async def story(world, user, do):
        world.quiet |= {"db", "web"}
        commands = CommandLine(user._terminal, patch)
        patch.chdir(world.folder / APP)
        await trio.Path("compose.yaml").write_text(compose_file(layout, web))
        for line in ("up", *map(str.strip, script.strip().splitlines())):
            command, _, expected = line.partition(" => ")
            if "recover" in command:
                world.checks.allow_recovery("db", world.processes("db")[0].vm_id, is_empty="empty" in command)
            if command.startswith("py "):
                status, out, err = await do(lambda cloud, command=command: evaluate(command.removeprefix("py "), cloud))
            else:
                key = OTHER if command.startswith("friend ") else USER
                status, out, err = await commands.run(command.removeprefix("friend "), key=key)
            if status or expected not in out:
                faults.append(f"{line}: exit {status}\n{out[-400:]}{err[-600:]}")
            outputs.append(out)

    with monkeypatch.context() as patch:
        test_app_backups.play(story, is_deployed=False, node_count=node_count)
    if faults:
        pytest.fail("\n".join(faults), pytrace=False)
    return outputs


@pytest.mark.parametrize("layout", ["shared", "own"])
@pytest.mark.parametrize("name", SCRIPTS)
def test_a_script_works_with_either_layout(monkeypatch, name, layout):
    play(SCRIPTS[name], layout, monkeypatch, node_count=2 if name in ("moves", "grants on all") else 1)


@pytest.mark.parametrize("layout", ["shared", "own"])
def test_up_of_one_service_keeps_what_was_set_for_another(monkeypatch, layout):
    spec = 'db.record["spec"]'
    read = f'py {spec}["failover_s"], {spec}["sleep_after_s"], len({spec}["only_on"]), {spec}["copies"]["daily"] == 30'
    script = f"""
        vm update shop-db --failover 90s --keep-daily 30 --sleep-after 2h --only-on n0
        vm update shop-web --env A=b --no-revert
        up web
        up web --force-recreate --yes
        {read} => (90, 7200, 1, True)
        up --yes
        {read} => (0, 0, 0, False)
    """
    play(script, layout, monkeypatch)


def test_replicas_in_an_app_vm_are_scaled(monkeypatch):
    script = """
        vm scale shop-web --replicas 3
        vm wait shop-web-3
        vm show shop-web-3 => shop--vm
        vm restart shop-web
        vm update shop-web --env A=b --no-revert
        vm update shop-web --failover 90s
        vm scale shop-web --replicas 1
        volume show shop-data => shop-web-1 at /data
    """
    play(script, "shared", monkeypatch, volumes=["data:/data"], deploy={"replicas": 2})


def filled_paths(value, path=""):
    if isinstance(value, dict):
        return {found for key, each in value.items() for found in filled_paths(each, f"{path}.{key}")}
    if isinstance(value, list):
        return {found for each in value for found in filled_paths(each, path)}
    return {path} if value else set()


def test_a_container_shows_whatever_its_vm_would(monkeypatch):
    reads = ("vm show shop-db", "volume show shop-data", "app show shop", "backup list shop-db", "vm why shop-db")
    script = "\n".join(("backup create shop-db", "vm update shop-web --env A=b", *(f"{each} -o json" for each in reads)))
    own, shared = (
        filled_paths(dict(zip(reads, map(json.loads, play(script, layout, monkeypatch)[-len(reads) :]), strict=True)))
        for layout in ("own", "shared")
    )
    assert not own - shared, "\n".join(sorted(own - shared))


def commands_with_a_vm(command, path=()):
    for name, each in getattr(command, "commands", {}).items():
        if not each.hidden:
            yield from commands_with_a_vm(each, (*path, name))
    # Those at the top level are short forms.
    if len(path) > 1 and any(each.name in ("vm", "vms") for each in command.params):
        yield " ".join(path)


def test_the_scripts_have_every_command_and_method_that_takes_a_vm():
    text = "".join(SCRIPTS.values())
    names = set(commands_with_a_vm(make_command()))
    assert "vm volume add" in names
    assert {name for name in names if f" {name} " not in text} <= END_TO_END
    methods = {name for name, each in vars(Vm).items() if callable(each) and not name.startswith("_")}
    assert methods - set(re.findall(r"\.(\w+)\(", text)) == {"run"}


def test_one_service_is_recovered_with_empty_disks_and_the_others_with_their_data():
    async def story(shop):
        await shop.up()
        await shop.move_to_second_node()
        for node, rows in (("n1", {2}), ("", {2, 4})):
            shop.write()
            await shop.do(lambda cloud: cloud.backups.create(cloud.vms.get("shop-db").id))
            shop.world.checks.allow_recovery("db", shop.world.processes("db")[0].vm_id, is_empty=True)
            if not node:
                await shop.world.cut_power(1)
                await trio.sleep(60)
            await shop.recover("shop-db", empty=True, to=node)
            assert not shop.rows[0]
            await eventually(lambda rows=rows: shop.rows == (set(), rows))
        await shop.recover("shop-web")

    test_service_backups.play(story, node_count=2)
