"""Looking up images by name, tag and digest."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from formation.core.crypto.keys import KeyPair
from formation.core.errors import ConflictError, NotFoundError, UsageError
from formation.core.event import AccountRegistered, ImageBuilt, ImageDropped, ImageHeld, ValuePut
from formation.core.ids import account_id_of
from formation.node.queries.images import ImageQueries
from formation.pack.reference import parse_base
from tests.unit.node.nodes import OTHER, USER, Nodes, context, eventually, running

Clock = trio.abc.Clock
ME, YOU = account_id_of(USER.public_key), account_id_of(OTHER.public_key)


async def three_builds(nodes: Nodes) -> list[str]:
    digests = []
    for page in (b"one", b"two", b"three"):
        answer = await nodes.client().post("/v1/images/build", context(page=page), "name=site")
        digests.append(answer.lines()[-1]["image"]["digest"])
        await trio.sleep(1)
    return digests


async def test_a_name_resolves_to_its_newest_build(tmp_path: Path, autojump_clock: Clock) -> None:
    """Older builds are found by digest or by an unambiguous prefix."""
    async with running(tmp_path) as nodes:
        digests = await three_builds(nodes)
        reads = ImageQueries(nodes[0].local)
        assert reads.find("site").digest == reads.find("site:latest").digest == digests[2]
        assert reads.find(digests[0]).digest == digests[0]
        assert reads.find(digests[1][7:20]).digest == digests[1]
        with pytest.raises(ConflictError):
            reads.find("sha256:")
        with pytest.raises(NotFoundError):
            reads.find("other")
        assert reads.match_base(parse_base("image:site")).record.digest == digests[2]
        # A name skips a build that no node holds, as long as another build exists.
        await nodes[0].state.append_event(ImageDropped(), digests[2])
        assert reads.find("site").digest == digests[1]
        assert {image["digest"] for image in reads.images()} == set(digests[:2])


async def test_tags_are_scoped_to_an_account(tmp_path: Path, autojump_clock: Clock) -> None:
    """A tag without an account prefix belongs to the caller."""
    async with running(tmp_path) as nodes:
        digests = await three_builds(nodes)
        reads = ImageQueries(nodes[0].local)
        for account, key, digest in ((ME, USER, digests[0]), (YOU, OTHER, digests[1])):
            intent = nodes.sign(ValuePut(value=digest.encode()), f"{account}/image/site:1.0", key=key)
            assert (await nodes.client().post("/v1/intents", intent.signed.raw)).status == 202
        await nodes.client().post("/v1/intents", nodes.sign(AccountRegistered(label="you"), YOU, key=OTHER).signed.raw)
        await eventually(lambda: bool(nodes[0].state.view.accounts()))
        assert reads.find("site:1.0", account=ME).digest == digests[0]
        assert reads.find("you/site:1.0", account=ME).digest == digests[1]
        assert reads.match_base(parse_base("image:site:1.0"), account=YOU).record.digest == digests[1]
        with pytest.raises(UsageError, match="without an account"):
            reads.find("site:1.0")
        with pytest.raises(NotFoundError, match=r"no image is tagged site:2\.0"):
            reads.find("site:2.0", account=ME)
        shown = (await nodes.client().get(f"/v1/images/{YOU}/site:1.0")).json()
        assert shown["tags"] == [{"name": "site:1.0", "account": YOU, "account_label": "you"}]


async def record(nodes: Nodes, key: KeyPair, *digests: str) -> None:
    intent = nodes.sign(ValuePut(value="\n".join(digests).encode()), f"{key.account_id}/image-builds/site", key=key)
    assert (await nodes.client().post("/v1/intents", intent.signed.raw)).status == 202


async def register(nodes: Nodes, digest: str, *, like: str, name: str = "site") -> None:
    """Have the second node register an image without building it."""
    known = nodes[0].state.view.image(like)
    assert known is not None
    fields = {field: getattr(known, field) for field in ImageBuilt.__struct_fields__}
    await nodes[1].state.append_event(ImageBuilt(**fields | {"name": name, "built_by": nodes.keys[1].node_id}), digest)
    await nodes[1].state.append_event(ImageHeld(), digest)
    await trio.sleep(5)


async def test_a_name_means_the_callers_own_build_first(tmp_path: Path, autojump_clock: Clock) -> None:
    """Others cannot change that by a newer build, by registering an older one again, or by recording the same digests."""
    async with running(tmp_path, voters=4) as nodes:
        old, mine, yours = await three_builds(nodes)
        reads, third = ImageQueries(nodes[0].local), KeyPair(b"t" * 32).account_id
        await record(nodes, USER, mine, old)
        await record(nodes, OTHER, yours, "junk", old, mine)
        await register(nodes, old, like=old)
        for reference in ("site", "site:latest", f"{ME}/site"):
            assert reads.find(reference, account=ME).digest == mine
        assert reads.match_base(parse_base("image:site"), account=ME).record.digest == mine
        assert reads.match_base(parse_base(f"image:{YOU}/site"), account=ME).record.digest == yours
        shown = (await nodes.client().get(f"/v1/images/{YOU}/site:latest", f"account={ME}")).json()
        assert (shown["digest"], shown["builders"]) == (yours, [{"account": YOU, "handle": ""}])
        assert (shown["is_own"], shown["is_explicit"]) == (False, True)
        for account in (third, ""):
            with pytest.raises(ConflictError, match="several builders"):
                reads.find("site", account=account)
        with pytest.raises(NotFoundError, match="has built no image named"):
            reads.find(f"{third}/site", account=ME)


@pytest.mark.slow
async def test_a_name_cannot_shadow_a_digest(tmp_path: Path, autojump_clock: Clock) -> None:
    async with running(tmp_path, voters=4) as nodes:
        digest = await nodes.build()
        reads = ImageQueries(nodes[0].local)
        for index, name in enumerate((digest, digest[:19], digest[7:19], digest[7:13])):
            await register(nodes, f"sha256:{index:064}", like=digest, name=name)
        assert {reads.find(name, account=ME).digest for name in (digest, digest[:19], digest[7:19])} == {digest}
        with pytest.raises(ConflictError, match="ambiguous"):
            reads.find(digest[7:13], account=ME)


async def test_an_unrecorded_image_is_own_only_if_this_node_built_it(tmp_path: Path, autojump_clock: Clock) -> None:
    """Version 0.1.0 recorded no builds, so another node's newer image must not replace one without notice."""
    async with running(tmp_path, voters=4) as nodes:
        digest = await nodes.build(name="site")
        await trio.sleep(5)
        for index, is_own in ((0, True), (2, False)):
            shown = (await nodes.client(index).get("/v1/images/site", f"account={ME}")).json()
            assert (shown["digest"], shown["is_own"]) == (digest, is_own)
        await register(nodes, f"sha256:{0:064}", like=digest)
        with pytest.raises(ConflictError, match="several builders"):
            ImageQueries(nodes[0].local).find("site", account=ME)
