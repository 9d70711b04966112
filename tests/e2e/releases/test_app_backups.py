"""The clients of releases without app VMs back up and restore an app that has one, and their backups outlive a regrouping."""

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
"""
WITHOUT_VOLUMES = """
    volume detach shop-files
    vm wait shop-web
    vm snapshot create shop-web two
    vm restore shop-web two --yes
    backup restore shop-web --yes
    vm clone shop-web bare
"""
RESTORE = "app restore shop --from usb --yes"


@with_apps
def test_a_release_restores_single_services(grouped):
    play(grouped, grouped.old, TO_FILE, SNAPSHOTS, NEW_VM)
    play(grouped, grouped.new, WITHOUT_VOLUMES)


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
