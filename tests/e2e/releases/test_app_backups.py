"""The clients of releases without app VMs back up and restore an app that has one, and their backups outlive a regrouping."""

import subprocess
import sys
import tarfile

import pytest

from tests.e2e.releases.test_app_vms import READ, app_vms, deploy, play, start_today, with_apps, with_compose
from tests.e2e.releases.test_app_vms import grouped as grouped
from tests.e2e.releases.test_releases import session as session
from tests.e2e.releases.test_releases import start_node

pytestmark = [pytest.mark.vm, pytest.mark.processes, pytest.mark.deep("releases"), pytest.mark.timeout(1200)]

SPOIL = "vm exec shop-db -- rm -f /data/rows /files/page /in-root"
TO_FILE = """
    vm exec shop-db -- cp /data/rows /in-root
    backup create shop-db --name nightly
    backup export shop-db db.backup
"""
TO_TARGET = """
    backup target add usb {usb}
    app backup shop
"""
SNAPSHOTS = f"""
    vm snapshot create shop-db one => one is saved
    vm snapshot create shop-web one => one is saved
    {SPOIL}
    vm restore shop-web one --yes
    vm exec shop-web -- test -e /files/page => exit 1
    vm clone shop-db twin --snapshot one
    vm exec twin -- cat /data/rows /in-root => rows
    vm exec shop-db -- test -e /data/rows => exit 1
    vm delete twin --yes
    vm restore shop-db one --yes
    vm exec shop-db -- cat /data/rows /in-root => rows
    vm snapshot remove shop-db one
    vm snapshot remove shop-web one
"""
NEW_VM = """
    backup import db.backup --name saved
    backup restore shop-db nightly --as alone --yes
    vm exec alone -- cat /data/rows /in-root => rows
    vm delete alone --yes
    backup restore saved --as imported --yes
    vm exec imported -- cat /data/rows /in-root => rows
    vm delete imported --yes
"""
WITHOUT_VOLUMES = """
    volume detach shop-files
    vm wait shop-web
    vm snapshot create shop-web two
    vm restore shop-web two --yes
    backup restore shop-web --yes
    vm clone shop-web bare
"""
STORAGE = """
    vm volume add shop-db own 1GiB --path /own
    vm wait shop-db
    vm volume grow shop-db own 2GiB
    vm exec shop-db -- sh -c 'echo first | tee /own/row /in-root'
    backup create shop-db --name one
    backup list shop-db => one
    backup cp shop-db:/own/row - => first
    vm exec shop-db -- rm /own/row /in-root
    vm recover shop-db --point one --yes
    vm exec shop-db -- cat /own/row /in-root => first
    vm stop shop-db
    disk export shop-db db.tar
    vm volume remove shop-db own --yes
    vm volume add shop-db kept 1GiB
    vm start shop-db
    volume keep shop-db kept
    volume grow kept 2GiB
    volume show kept => shop-db
    backup remove shop-db one --yes
    backup remove shop-db --yes
"""
PROGRAM = """
from pathlib import Path
import formation.client

with formation.client.connect() as cloud:
    db, backups = cloud.vms.get("shop-db"), cloud.backups
    assert backups.create(db.id, name="two")["set_id"] == backups.get_own("shop-db")["set_id"] == db.id
    source = backups.point("shop-db", "two")
    manifest, attachment = backups.contents(*source)
    assert attachment.spec.name == "shop-db" and {"root", "shop-data"} <= dict(manifest.disks).keys()
    assert backups.read_point(*source, has_image=False, key=None, on_progress=None).attachment == attachment
    assert backups.plan(*source, name="other").request.image == db.record["spec"]["image"]
    assert backups.export("shop-db", Path("two.backup"), has_image=False)["vm"] == "shop-db"
    db.run("rm", "/in-root")
    assert db.recover(point="two").wait_ready().run("cat", "/in-root").output == b"first\\n"
    assert cloud.volumes.get("shop-data").vm_id == db.id
    assert backups.remove("shop-db")
"""
RESTORE = "app restore shop --from usb --yes"


@with_apps
def test_a_release_restores_single_services(grouped):
    play(grouped, grouped.old, TO_FILE, SNAPSHOTS, NEW_VM)
    play(grouped, grouped.new, WITHOUT_VOLUMES)


@with_compose
def test_a_release_manages_the_storage_of_a_service(grouped):
    play(grouped, grouped.old, STORAGE)
    with tarfile.open("db.tar") as archive:
        assert {"disk.raw", "volume-own.raw", "volume-shop-data.raw"} <= set(archive.getnames())
    for commands in (grouped.old, grouped.new):
        subprocess.run([sys.executable, "-c", PROGRAM], env=commands.network.env, timeout=600, check=True)


@with_compose
def test_a_release_restores_the_app(grouped):
    play(grouped, grouped.old, "app backup shop", SPOIL, "app restore shop --yes", READ)
    play(grouped, grouped.old, TO_TARGET, SPOIL, RESTORE, READ)
    assert app_vms(grouped)["shop-db"] == "shop--vm"


@with_apps
def test_the_backups_of_a_release_are_restored_into_a_regrouped_app(session):
    has_targets = session.release >= "0.3.0"
    start_node(session.old)
    deploy(session, session.old)
    play(session, session.old, TO_FILE, TO_TARGET if has_targets else "")
    session.new.network.stop(session.new.network.nodes)
    start_today(session)
    play(session, session.new, "" if has_targets else TO_TARGET, "app regroup shop --yes")
    play(session, session.new, SPOIL, "backup restore shop-db nightly --yes", "vm exec shop-db -- cat /in-root => rows")
    play(session, session.new, f"{RESTORE} --volume files", READ)
    play(session, session.new, "backup cp ./db.backup:/data/rows - => rows")
    assert app_vms(session)["shop-db"] == "shop--vm"
    play(session, session.new, RESTORE, READ)
    assert not any(app_vms(session).values())
