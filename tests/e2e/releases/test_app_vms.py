"""The clients of releases without app VMs manage an app that has one, and their own apps can be regrouped."""

import subprocess
import sys
from pathlib import Path

import pytest

from formation.core.crypto.keys import KeyPair, write_key_file
from formation.state.machine.cluster.features import NEWEST_LEVEL
from tests.e2e.conftest import Commands, hypervisors_of, wait_for
from tests.e2e.releases.test_releases import session as session
from tests.e2e.releases.test_releases import start_node
from tests.e2e.test_client import logged_address
from tests.e2e.test_upgrade import RELEASES_WITH_SEPARATE_VMS, end_trial_period

pytestmark = [pytest.mark.vm, pytest.mark.processes, pytest.mark.deep("releases"), pytest.mark.timeout(1200)]
with_apps = pytest.mark.parametrize("session", RELEASES_WITH_SEPARATE_VMS, indirect=True)
with_compose = pytest.mark.parametrize("session", ["0.3.0"], indirect=True)

COMPOSE = """\
name: shop
services:
  db:
    image: hello
    stop_grace_period: 1s
    volumes: [data:/data, files:/files]
  web:
    image: hello
    stop_grace_period: 1s
    ports: ["80"]
    volumes: [files:/files]
volumes: {data: {}, files: {}}
"""
WRITE = "vm exec shop-db -- sh -c 'echo rows >/data/rows; echo page >/files/page; sync'"
READ = """
    vm exec shop-db -- cat /data/rows => rows
    vm exec shop-web -- cat /files/page => page
"""
ONE_SERVICE = """
    ps => shop-web
    app show shop => running
    app history shop => applied
    app logs shop
    logs shop-web
    vm events shop-web => vm.ready
    vm show shop-db => at /data
    vm volume list shop-db => /data
    vm why shop-web => n1
    vm port shop-web 80 => :
    vm top shop-web --no-stream => httpd
    vm cp compose.yaml shop-web:/tmp/copy
    vm exec shop-web -- cat /tmp/copy => shop
    vm exec shop-web -- test -e /data/rows => exit 1
    vm pause shop-web
    vm resume shop-web
    vm stop shop-web
    vm start shop-web
    vm restart shop-web
    vm update shop-web --env EDITION=two --secret key=@compose.yaml --no-revert
    vm exec shop-web -- cat /run/secrets/key => shop
    vm resize shop-web --memory 160MiB
    vm wait shop-web
"""
WHOLE_VM = """
    vm update shop-db --failover 90s --keep-daily 30 --sleep-after 2h
    vm show shop--vm => 30 daily
    vm sleep shop-web => sleeping
    vm wake shop-db => running
    vm snapshot create shop-db one => one is saved
    vm exec shop-db -- rm /data/rows
    vm restore shop-db one --yes
    vm exec shop-db -- cat /data/rows => rows
    vm snapshot remove shop-db one
    vm stop shop--vm
    vm start shop-web
    vm wait shop-db
"""
PROGRAM = """
import formation.client

with formation.client.connect() as cloud:
    assert {"shop-db", "shop-web"} <= {vm.name for vm in cloud.vms.list()}
    assert cloud.apps.get("shop").releases and cloud.apps.status("shop")["state"] == "running"
    assert {each["path"] for each in cloud.vms.get("shop-db").record["spec"]["volumes"]} == {"/data", "/files"}
    web = cloud.vms.get("shop-web").stop().wait("stopped").start().wait_ready()
    web = web.update(env={"EDITION": "three"}, revert_after_s=0)
    assert web.run("sh", "-c", "echo $EDITION").output == b"three\\n"
    assert web.ports and b"".join(web.logs())
"""
VOLUME_FILES = """
    volume export shop-data saved.tar
    vm exec shop-db -- rm /data/rows
    volume import shop-data saved.tar --replace --yes
    vm wait shop-db
    backup create shop-db --name first
    backup ls shop-db:/data => rows
"""
VOLUME = """
    volume detach shop-data
    vm wait shop-db
    volume attach shop-data shop-db --path /moved
    vm wait shop-db
    vm exec shop-db -- cat /moved/rows => rows
    vm delete shop-db --yes
    volume attach shop-data shop-web --path /data
    vm wait shop-web
    vm exec shop-web -- cat /data/rows => rows
"""
COMPOSE_VERBS = """
    compose ps => shop-web
    compose logs web
    compose top web => httpd
    compose exec -T web cat /files/page => page
    compose run --rm -T --entrypoint cat web /files/page => page
    compose run --rm -T --entrypoint cat db /data/rows => rows
    compose restart web
    compose kill -s CONT web
    compose kill web
    compose ps -a web => Exited
    compose run --rm -T --entrypoint cat web /files/page => page
    compose stop
    compose start --wait
"""


def play(session, commands, *scripts):
    for line in filter(None, map(str.strip, "\n".join(scripts).splitlines())):
        session.run(commands, line)
    if session.faults:
        pytest.fail("\n\n".join((*session.faults, session.new("ps").stdout, commands.logs())), pytrace=False)


def start_today(session):
    start_node(session.new)
    end_trial_period(session.new.network.nodes[0].client)
    wait_for(lambda: session.new.json("node", "list")[0]["feature_level"] == NEWEST_LEVEL, what="the level is recorded")


def deploy(session, commands):
    Path("compose.yaml").write_text(COMPOSE)
    play(session, commands, "image build {hello}", "up", WRITE)


def app_vms(session):
    return {vm["spec"]["name"]: vm["spec"].get("runs_in") for vm in session.new.json("ps")}


@pytest.fixture
def grouped(session):
    start_today(session)
    deploy(session, session.new)
    assert app_vms(session) == {"shop--vm": None, "shop-db": "shop--vm", "shop-web": "shop--vm"}
    return session


def start_of_db(commands):
    script = "cut -d' ' -f22 /proc/1/stat; cat /proc/sys/kernel/random/boot_id"
    return commands("vm", "exec", "shop-db", "--", "sh", "-c", script).stdout


def manage_one_service(session, commands):
    before = start_of_db(commands)
    play(session, commands, ONE_SERVICE)
    subprocess.run([sys.executable, "-c", PROGRAM], env=commands.network.env, timeout=600, check=True)
    assert start_of_db(commands) == before


@with_apps
def test_a_release_manages_one_service_alone(grouped):
    manage_one_service(grouped, grouped.old)


@with_apps
def test_a_release_reaches_the_whole_vm_through_a_service(grouped):
    play(grouped, grouped.old, WHOLE_VM, READ)


@with_compose
def test_the_same_scripts_work_with_today(grouped):
    manage_one_service(grouped, grouped.new)
    assert [each["name"] for each in grouped.new.json("app", "show")["services"]] == ["db", "web"]
    # As in 0.3.0, `compose run` rejects a running service that differs from its file.
    play(grouped, grouped.new, WHOLE_VM, "up web", COMPOSE_VERBS, READ, "vm show shop--vm => 30 daily")
    assert "formation down" in grouped.new("vm", "delete", "shop--vm", "--yes", status=6).stderr
    play(grouped, grouped.new, "vm delete shop--vm shop-db shop-web --yes")


@with_compose
def test_the_compose_verbs_of_a_release_keep_the_data(grouped):
    play(grouped, grouped.old, COMPOSE_VERBS, "down")
    assert not app_vms(grouped)
    play(grouped, grouped.new, "up", READ)


@with_apps
def test_up_of_a_release_updates_single_services_in_the_app_vm(grouped):
    layout, started = app_vms(grouped), start_of_db(grouped.new)
    Path("compose.yaml").write_text(COMPOSE.replace("    ports:", "    environment: [EDITION=two]\n    ports:"))
    play(grouped, grouped.old, "up web", "vm exec shop-web -- env => EDITION=two")
    assert start_of_db(grouped.new) == started
    play(grouped, grouped.old, "up", READ)
    assert not grouped.old.json("plan")["has_changes"]
    play(grouped, grouped.new, "up", READ)
    assert app_vms(grouped) == layout
    # Version 0.2.0 gives each service another size.
    assert grouped.release == "0.2.0" or start_of_db(grouped.new) == started


@with_compose
def test_up_of_a_release_starts_a_stand_in_first(session):
    start_today(session)
    for commands, edition, expected in (
        (session.new, "one", "release 1"),
        (session.old, "two", "starts the new version first"),
    ):
        Path("compose.yaml").write_text(COMPOSE.replace("volumes: [files:/files]", f"environment: [EDITION={edition}]"))
        play(session, commands, "image build {hello}" if edition == "one" else "", f"up --wait-timeout 90s => {expected}")
    play(session, session.old, "vm exec shop-web -- env => EDITION=two")
    assert app_vms(session) == {"shop--vm": None, "shop-db": "shop--vm", "shop-web": "shop--vm"}


@with_compose
def test_up_of_a_release_changes_the_mounts_in_the_app_vm(grouped):
    worker = "  worker: {image: hello, stop_grace_period: 1s, volumes: [files:/files, /own]}\n"
    folder = Path("host").absolute()
    folder.mkdir()
    (folder / "song").write_text("tune")
    mount = f"[{folder}:/music]\n    x-formation: {{mounts: {{/music: host}}}}"
    Path("compose.yaml").write_text(COMPOSE.replace("[files:/files]\n", f"{mount}\n{worker}"))
    script = """
        up --yes --wait-timeout 60s
        vm exec shop-db -- cat /data/rows => rows
        vm exec shop-worker -- cat /files/page => page
        vm exec shop-worker -- cat /proc/mounts => /own
        vm exec shop-web -- cat /music/song => tune
        vm exec shop-web -- test -e /files/page => exit 1
    """
    play(grouped, grouped.old, script)
    assert app_vms(grouped)["shop-worker"] == "shop--vm"


@with_apps
def test_a_release_rolls_back_within_the_app_vm_and_handles_a_services_volume(grouped):
    def containers():
        return {vm["spec"]["name"]: (vm["spec"].get("runs_in_id"), vm["spec"]["guest"]) for vm in grouped.new.json("ps")}

    before = containers()
    # The next release changes an option that only a container has, and lacks `web`.
    Path("compose.yaml").write_text(COMPOSE.partition("  web:")[0] + "    pids_limit: 99\nvolumes: {data: {}, files: {}}")
    play(grouped, grouped.new, "up --yes")
    assert containers()["shop-db"] != before["shop-db"]
    play(grouped, grouped.old, "app rollback shop", READ)
    assert containers() == before
    assert "shop-db-next" not in grouped.new("events", "--since", "1h", "-o", "json").stdout
    play(grouped, grouped.old, VOLUME_FILES if grouped.release >= "0.3.0" else "", VOLUME)


@with_compose
def test_a_role_on_a_service_copies_files_and_a_release_finds_nothing_to_change(session):
    key, (node,) = KeyPair.generate(), session.new.network.nodes
    write_key_file(Path("friend.key"), key)
    with (node.folder / "config.toml").open("a") as config:
        config.write(f'api_tcp = "127.0.0.1:0"\nusers = ["{key.account_id}"]\n')
    start_today(session)
    Path("compose.yaml").write_text(COMPOSE.replace("    volumes: [files:/files]\n", ""))
    play(session, session.new, "image build {hello}", "up", f"grant give shop-db {key.account_id} operator")
    friend = Commands(session.new.network, env={"FORMATION_ACCOUNT_KEY": "friend.key", "FORMATION_HOST": logged_address(node)})
    # Another account's VM is addressed by its id.
    db = session.new.json("vm", "show", "shop-db")["vm_id"]
    sees_runtime = f"vm exec {db} -- /run/formation/base/bin/busybox test -d /run/formation/disk"
    play(session, session.new, sees_runtime)
    play(session, friend, f"vm cp compose.yaml {db}:/data/copy", f"vm cp {db}:/data/copy back", f"{sees_runtime} => exit 1")
    assert Path("back").read_text() == Path("compose.yaml").read_text()
    play(session, session.old, "compose up -d db", "up", "vm wait shop-db")
    assert len(session.new.json("app", "history")) == 1


@with_compose
def test_an_app_with_a_file_server_runs_on_and_is_regrouped(session):
    def guests():
        return [hypervisors_of(vm["vm_id"]) for vm in session.new.json("ps")]

    start_node(session.old)
    deploy(session, session.old)
    before = guests()
    assert list(map(len, before)) == [1, 1, 1]
    session.new.network.stop(session.new.network.nodes)
    start_today(session)
    play(session, session.new, "up", READ)
    assert guests() == before
    assert "formation app regroup shop" in session.new("doctor", "-o", "json", status=None).stdout
    play(session, session.new, "app regroup shop --yes", READ)
    assert app_vms(session) == {"shop--vm": None, "shop-db": "shop--vm", "shop-web": "shop--vm"}
    assert "regroup" not in session.new("doctor", "-o", "json", status=None).stdout
