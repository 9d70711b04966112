"""The image operations of unattended updates, against a registry on loopback."""

import shutil
from dataclasses import replace

import msgspec
import pytest
import trio

from formation.apps.deploy import rejected_images
from formation.apps.updates.rejections import RejectedVersion
from formation.core.crypto.ownership import sign_ownership
from formation.core.errors import UsageError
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


def publish_update(server):
    """Add another image to the registry, and move the tag to it."""
    server.move_tag(server.layout.add_image(make_tar(member("b", "b"))))


def import_query(server, *, pinned_to=""):
    query = f"reference=oci:{server.host}/team/app:1&platform={NATIVE.platform}"
    return f"{query}&digest={pinned_to}" if pinned_to else query


async def pull(nodes, server, *, pinned_to=""):
    """Import the tag, or one digest of it, and return the digest of the node's image."""
    return (await here(nodes, "import", import_query(server, pinned_to=pinned_to)))["image"]["digest"]


async def compare(nodes, server, image):
    """Return how the tag in the registry relates to an image of the node."""
    return (await here(nodes, "compare", f"{import_query(server)}&image={image}"))["result"]


async def build_with_files(nodes, base):
    """Add copied files to a base, as the owner's client does."""
    formfile = layer_formfile("files", base=base, has_archives=True)
    context = make_tar(member("Formfile", formfile), folder("archives"), member("archives/theme", "blue"))
    return (await nodes.client().post("/v1/images/build", context)).lines()[-1]["image"]["digest"]


@pytest.mark.deep("apps")
async def test_a_pinned_pull_gets_the_compared_image_wherever_the_tag_points(tmp_path, serve):  # noqa: F811
    server = serve()
    first_digest = server.tagged
    async with running(tmp_path) as nodes:
        old = await pull(nodes, server)
        publish_update(server)
        found = await compare(nodes, server, old)
        assert (found["has_moved"], found["is_known"]) == (True, True)

        # The publisher withdraws the update between the comparison and the pull.
        server.move_tag(first_digest)
        new = await pull(nodes, server, pinned_to=found["digest"])
        assert new != old

        server.move_tag(found["digest"])
        assert not (await compare(nodes, server, new))["has_moved"]
        assert await pull(nodes, server) == new


@pytest.mark.deep("apps")
async def test_a_rate_limited_pull_reports_the_registrys_pause_and_succeeds_later(tmp_path, serve):  # noqa: F811
    server = serve()
    async with running(tmp_path) as nodes:
        old = await pull(nodes, server)
        publish_update(server)
        server.fault = "limit"
        response = await nodes.client().post("/v1/images/import", b"", import_query(server, pinned_to=server.tagged))
        *_, pause, last = response.lines()
        assert pause == {"retry_after_s": 3600}
        assert last["error"]["code"] == "unavailable"

        server.fault = ""
        assert await pull(nodes, server, pinned_to=server.tagged) != old


@pytest.mark.deep("apps")
async def test_a_rebase_makes_the_image_that_the_owner_would_build(tmp_path, serve):  # noqa: F811
    server = serve()
    async with running(tmp_path) as nodes:
        old = await pull(nodes, server)
        publish_update(server)
        new = await pull(nodes, server)

        rebased = await here(nodes, "rebase", f"image={await build_with_files(nodes, old)}&base={new}")
        assert rebased["image"]["digest"] == await build_with_files(nodes, new)

        without_files = await here(nodes, "rebase", f"image={old}&base={new}")
        assert without_files["error"]["code"] == "usage"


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

        publish_update(server)
        assert await me.call(apps.pull, app) != old


@pytest.mark.deep("apps")
async def test_a_rejected_version_is_recognised_however_it_is_pulled(tmp_path, serve, monkeypatch):  # noqa: F811
    server, project = serve(), tmp_path / "shop"
    project.mkdir()
    tag = f"{server.host}/team/app:1"

    async def up(image, **options):
        (project / "compose.yaml").write_text(f"x-formation: {{vm: own}}\nservices: {{web: {{image: '{image}'}}}}")
        plan = await me.call(apps.plan, project, stopped=["web"], **options)
        await me.call(apps.apply, plan)
        return len(plan.questions), (await me.call(apps.history, "shop"))[-1].services[0].spec.image

    monkeypatch.setattr(trio, "current_time", trio.lowlevel.current_clock().current_time)
    async with cluster(tmp_path, voters=1) as nodes:
        me = Bridge(nodes, monkeypatch)
        apps = me.cloud.apps
        _, old = await up(tag)
        publish_update(server)
        await pull(nodes, server, pinned_to=server.tagged)
        version = RejectedVersion(image=tag, digest=server.tagged, reason="failed")
        monkeypatch.setattr(rejected_images, "read_rejections", lambda *_: {version.digest: version})
        assert await up(tag, pull="always") == (1, old)

        # Without its registry, a pull gets what the update has left in the cache, of which the plan cannot know.
        server.fault = "limit"
        assert await up(tag, pull="always") == (0, old)
        server.fault = ""
        with pytest.raises(UsageError, match="web would get a version"):
            await up(f"{server.host}/team/app@{version.digest}")

        server.move_tag(server.layout.add_image(make_tar(member("c", "c")), run={"Volumes": {"/data": {}, "/cache": {}}}))
        question_count, fixed = await up(tag, pull="always")
        assert (question_count, fixed == old) == (0, False)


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
