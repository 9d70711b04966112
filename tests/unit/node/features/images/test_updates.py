"""The image operations of unattended updates, against a registry on loopback."""

import shutil
from dataclasses import replace

import msgspec
import pytest
import trio

from formation.core.crypto.ownership import sign_ownership
from formation.core.linux.architecture import NATIVE
from formation.core.model.workload.copied_layer import layer_formfile
from formation.node.owner.logins import stored_login
from tests.sim.machines import cluster
from tests.unit.apps.bridge import Bridge
from tests.unit.node.features.images.test_operations import here
from tests.unit.node.nodes import OTHER, USER, running
from tests.unit.pack.container_images import folder, make_tar, member
from tests.unit.pack.images import small_base
from tests.unit.pack.oci.test_mirrors import serve  # noqa: F401 - a fixture

pytestmark = pytest.mark.slow


@pytest.mark.deep("apps")
async def test_a_pinned_pull_and_a_rebase_make_the_images_that_the_owner_would(tmp_path, serve):  # noqa: F811
    server = serve()
    tag = f"reference=oci:{server.host}/team/app:1&platform={NATIVE.platform}"

    async def made(verb, query):
        return (await here(nodes, verb, query))["image"]["digest"]

    async def with_files(base):
        formfile = layer_formfile("files", base=base, has_archives=True)
        context = make_tar(member("Formfile", formfile), folder("archives"), member("archives/theme", "blue"))
        return (await nodes.client().post("/v1/images/build", context)).lines()[-1]["image"]["digest"]

    async with running(tmp_path) as nodes:
        old = await made("import", tag)
        server.layout.add_image(make_tar(member("b", "b")))
        server.layout.entries.reverse()
        found = (await here(nodes, "compare", f"{tag}&image={old}"))["result"]
        assert (found["has_moved"], found["is_known"]) == (True, True)

        server.layout.entries.reverse()
        server.fault, pinned = "limit", f"{tag}&digest={found['digest']}"
        *_, pause, last = (await nodes.client().post("/v1/images/import", b"", pinned)).lines()
        assert (pause, last["error"]["code"]) == ({"retry_after_s": 3600}, "unavailable")
        server.fault = ""
        new = await made("import", pinned)
        server.layout.entries.reverse()
        assert not (await here(nodes, "compare", f"{tag}&image={new}"))["result"]["has_moved"]
        assert await made("import", tag) == new != old

        assert await made("rebase", f"image={await with_files(old)}&base={new}") == await with_files(new)
        assert (await here(nodes, "rebase", f"image={old}&base={new}"))["error"]["code"] == "usage"


@pytest.mark.deep("apps")
async def test_after_an_upgrade_a_pull_changes_an_image_only_if_its_tag_has_moved(tmp_path, serve, monkeypatch):  # noqa: F811
    server, project, runtime = serve(), tmp_path / "shop", tmp_path / "newer.cpio"
    project.mkdir()
    (project / "compose.yaml").write_text(f"x-formation: {{vm: own}}\nservices: {{web: {{image: '{server.host}/team/app:1'}}}}")
    runtime.write_bytes(b"a newer runtime")
    # The registry needs real time, in which the client reads the clock from a real thread.
    monkeypatch.setattr(trio, "current_time", trio.lowlevel.current_clock().current_time)
    async with cluster(tmp_path, voters=1) as nodes:
        me, pack = Bridge(nodes, monkeypatch), nodes[0].pack
        apps = me.cloud.apps
        app = await me.call(apps.load, project)
        old = await me.call(apps.pull, app)
        await me.call(apps.up, app, stopped=["web"])

        pack._prepare = lambda *args, **options: replace(small_base(*args, **options), initramfs_path=runtime)
        server.fault = "limit"
        assert await me.call(apps.pull, app) == old
        server.fault = ""
        shutil.rmtree(next(tmp_path.rglob("oci/images")))
        assert await me.call(apps.pull, app) == old

        server.layout.add_image(make_tar(member("b", "b")))
        server.layout.entries.reverse()
        assert await me.call(apps.pull, app) != old


async def test_a_login_is_kept_for_one_app_of_an_owner_until_its_image_goes(tmp_path, autojump_clock):
    async def store(logins):
        body = msgspec.json.encode({"app": "shop", "logins": logins})
        return (await nodes.client().post(f"/v1/owners/{USER.account_id}/logins", body)).status

    def login(key=USER, app="shop"):
        return stored_login(nodes[0].owners, key.account_id, app=app, repository="r.example/web")

    async with running(tmp_path) as nodes:
        assert await store({}) == 403
        await nodes[0].owners.claim(sign_ownership(USER, account=USER.account_id, node_id=nodes.keys[0].node_id))
        await store({"r.example/web": {"basic": "bWU6cHc="}})
        await store({"r.example/web": {}})
        assert login().credentials_for("r.example").basic == "bWU6cHc="
        assert login(OTHER) is login(app="blog") is None
        await store({})
        assert login() is None
