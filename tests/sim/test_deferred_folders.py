"""The last task of a folder's restore, which a client leaves with its node."""

import msgspec
import pytest

from formation.apps.backups import folders
from formation.apps.engine.progress import Reporter
from formation.apps.engine.session import AppSession
from formation.backup.folders.messages import FOLDER_VERB, DeferredRequest, FolderRequest, FolderResult, FolderTask
from formation.backup.target.record import FolderRepository, FolderSnapshot
from formation.client.keystore import Signer
from formation.core.crypto.keys import KeyPair
from formation.core.errors import DeniedError, NotFoundError
from formation.node.features.backups import folder_tasks
from formation.node.features.backups.folder_api import FolderTaskApi
from formation.node.http.route import RouteRequest
from tests.sim.nodes.plan import APP
from tests.sim.test_app_backups import play
from tests.unit.node.nodes import USER, eventually

pytestmark = pytest.mark.slow


def request_for(node_id):
    snapshots = (FolderSnapshot(id="0" * 64, started_ms=1, ended_ms=1, size_bytes=1, file_count=1),)
    task = FolderTask(
        action="place", node_id=node_id, account=USER.account_id, share="photos", password="canary", snapshots=snapshots
    )
    return FolderRequest(task=task, source="usb", repository=FolderRepository(name="0" * 16 + "." + "0" * 16))


def session_of(cloud, key=USER):
    return AppSession(cloud.api, lambda: Signer(key.account_id, key), APP)


def test_it_outlasts_a_restart_runs_once_for_its_account_and_expires(monkeypatch):
    done = []

    async def run(_, request, *__, **___):
        done.append(request)
        return FolderResult(path="/photos", failed=("cat",), failed_count=1)

    async def story(world, _, do):
        request = request_for(world.node_ids[0])
        plan = folders.FolderRestorePlan(steps=(folders._Step(path="/photos", request=request, is_complete=True),))
        (placing,) = await do(lambda cloud: folders.defer_placing(session_of(cloud), plan, world.node_ids[0]))
        await world.kill(0)
        await world.boot_machines(0)
        await eventually(lambda: 0 in world.running and world[0].local.is_live_member(world.node_ids[1]))
        with pytest.raises(NotFoundError):
            await do(lambda cloud: folders.place_deferred(session_of(cloud, KeyPair.generate()), placing, Reporter(None)))
        for at in (1, 0):
            assert await do(lambda cloud: folders.place_deferred(session_of(cloud), placing, Reporter(None)), at) == [
                "/photos/cat"
            ]
        (path,) = (world[0].settings.data_dir / folder_tasks.DEFERRED_FOLDER).iterdir()
        assert (done, b"canary" in path.read_bytes()) == ([request], False)
        await eventually(lambda: not path.exists())

    monkeypatch.setattr(folder_tasks.FolderTasks, "run", run)
    monkeypatch.setattr(folder_tasks, "SWEEP_S", 20.0)
    play(story, node_count=2, is_deployed=False)


def test_deferring_needs_the_rights_that_doing_it_now_would():
    async def story(world, _, do):
        request = request_for(world.node_ids[0])
        body = msgspec.json.encode(DeferredRequest(app=APP, request=request, offers={"/photos": False}))
        permit = await do(lambda cloud: cloud.permit(FOLDER_VERB, request.task.digest))
        for is_admin, lacking in ((False, "admins"), (True, "operator")):
            remote = RouteRequest(path={}, query={}, body=body, is_local=False, is_admin=is_admin, chunks=None, permit=permit)
            with pytest.raises(DeniedError, match=lacking):
                await FolderTaskApi(world[0].local, None).post_deferral(remote)

    play(story, is_deployed=False)
