"""A library's backup is repaired from the target of another node, with real nodes and restic."""

import os
import shutil
from functools import partial
from types import SimpleNamespace

import pytest

from formation.backup.folders.refill import Version
from formation.backup.target.entries import target_key
from formation.backup.target.messages import AddTarget
from formation.backup.target.record import WriterKey
from formation.core.errors import DeniedError, NotFoundError, RemoteFault
from formation.core.event import ValuePut
from formation.core.units import MIB
from formation.node.features.backups.access import target_nodes
from formation.node.features.backups.targets.service import BackupTargets
from tests.unit.node.features.backups.folders.home import Home, contents, flip, write
from tests.unit.node.nodes import USER, eventually, running

pytestmark = [pytest.mark.deep("backups"), pytest.mark.skipif(not shutil.which("restic"), reason="needs restic")]
FILES = {'2024/v"[1]': os.urandom(5 * MIB), "2024/other": os.urandom(MIB), "empty": b""}


async def lose_files(home, *donors):
    """Back up `FILES` everywhere, delete them, and damage the first target's backup."""
    await home.offer()
    write(home.photos, FILES)
    saved = await home.back_up()
    for donor in donors:
        donor.offers = home.offers
        await donor.back_up()
    shutil.rmtree(home.photos)
    flip(home.stored("data")[0])
    assert (await home.verify(saved)).damaged
    return saved


async def repair_as_upkeep_does(repairs, home, saved):
    async def saved_folders():
        return [saved], True

    with home.connect() as connection:
        visit = SimpleNamespace(local=home.local, connection=connection, saved_folders=saved_folders, report=print)
        visit.target = SimpleNamespace(**vars(home.target), account=home.account, name="usb")
        visit.entry, visit.damaged_snapshots = SimpleNamespace(update=dict), {saved.snapshots[0].id}
        await repairs.repair(visit)
    assert not visit.damaged_snapshots


async def test_only_a_node_with_a_target_gets_files_from_another_nodes_target(tmp_path, monkeypatch):
    services, init = {}, BackupTargets.__init__

    def register(self, local, *arguments):
        init(self, local, *arguments)
        services[local.node_id] = self

    monkeypatch.setattr(BackupTargets, "__init__", register)
    home, other = Home(tmp_path), Home(tmp_path, usb="nas")
    other.target.key = WriterKey.derive(USER, "cellar")
    async with running(tmp_path, voters=2) as nodes:
        home.local.settings = nodes[0].settings
        saved = await lose_files(home, other)
        ours, theirs = nodes[0].local.node_id, nodes[1].local.node_id
        await services[theirs].add(USER.account_id, "nas", AddTarget(access=other.access, key=other.target.key))
        await eventually(lambda: nodes[0].local.is_live_member(theirs))
        fetch = partial(services[ours]._repairs.libraries.fetch, theirs, USER.account_id)
        with pytest.raises(DeniedError):
            await home.repair(partial(fetch, "nas"), saved)
        for node_id, name in ((ours, "usb"), (theirs, "nas")):
            intent = nodes.sign(ValuePut(value=b""), f"{USER.account_id}/{target_key(node_id, name)}")
            await nodes.client().post("/v1/intents", intent.signed.raw)
        await eventually(lambda: all(len(target_nodes(nodes[index].local, USER.account_id)) == 2 for index in range(2)))
        with pytest.raises(NotFoundError):
            await home.repair(partial(fetch, "typo"), saved)
        guess = Version("/share/2024/other", MIB, "2024-01-01T00:00:00Z")
        await fetch("nas", saved.repository.name.partition(".")[2], [guess], pytest.fail)
        before = contents(other.usb)
        await repair_as_upkeep_does(services[ours]._repairs.libraries, home, saved)
    assert (contents(other.usb), (await home.verify(saved)).damaged) == (before, set())
    await home.restore(saved, operator=os.geteuid())
    assert contents(home.photos) == FILES


@pytest.mark.parametrize("pieces", [[b"x" * MIB], [b"x", b""]], ids=["one endless file", "endless files"])
async def test_a_donor_cannot_fill_the_target(tmp_path, pieces):
    async def donor(_source, _files, take):
        while True:
            for piece in pieces:
                await take(piece)

    saved = await lose_files(home := Home(tmp_path))
    with pytest.raises(RemoteFault):
        await home.repair(donor, saved)
    assert (await home.verify(saved)).damaged
