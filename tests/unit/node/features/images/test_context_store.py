from __future__ import annotations

import hashlib
import os
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import msgspec
import pytest
import trio

from formation.core.errors import NotFoundError, UsageError
from formation.core.model.build_context import ContextItem
from formation.node.features.images.context_store import ContextStore, MissingFile
from formation.pack.store.caches import Caches, Scope

Clock = trio.abc.Clock
FORMFILE, PAGE, TOOL = b"NAME a\nUSER username:a passwd:secret\n", b"page" * 1000, b"#!/bin/sh\n"


def caches_in(data_dir: Path) -> Caches:
    return Caches(data_dir / "images", data_dir / "cache", (), build_dir=data_dir / "build")


def sha(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def file(path: str, data: bytes, *, is_executable: bool = False) -> ContextItem:
    return ContextItem(path, "file", is_executable, len(data), sha(data))


ITEMS = (
    file("Formfile", FORMFILE),
    ContextItem("www", "directory"),
    ContextItem("www/empty", "directory"),
    file("www/index.html", PAGE),
    ContextItem("www/link", "link", content="index.html"),
    file("www/same.html", PAGE),
    file("www/tool", TOOL, is_executable=True),
)


async def stream(*pieces: bytes) -> AsyncIterator[bytes]:
    for piece in pieces:
        yield piece


def listed(items: Sequence[ContextItem]) -> AsyncIterator[bytes]:
    return stream(b"".join(msgspec.json.encode(item) + b"\n" for item in items))


def sent(data: bytes, *, offset: int = 0, content: str = "") -> bytes:
    return bytes.fromhex(content or sha(data)) + offset.to_bytes(8, "big") + data[offset:]


async def test_context_files_are_uploaded_only_once(tmp_path: Path) -> None:
    """The Formfile is the exception: it may contain a password, so it is not kept."""
    store = ContextStore(tmp_path, caches_in(tmp_path))
    context_id, missing = await store.offer(listed(ITEMS))
    assert {m.content for m in missing} == {sha(FORMFILE), sha(PAGE), sha(TOOL)}
    body = sent(FORMFILE) + sent(PAGE) + sent(TOOL)
    await store.receive(context_id, stream(*(body[at : at + 999] for at in range(0, len(body), 999))))
    async with store.opened(context_id, formfile="Formfile") as directory:
        assert sorted(str(path.relative_to(directory)) for path in directory.rglob("*")) == [item.path for item in ITEMS]
        assert (directory / "www" / "same.html").read_bytes() == PAGE
        assert (directory / "www" / "link").readlink() == Path("index.html")
        assert [os.access(directory / "www" / name, os.X_OK) for name in ("tool", "index.html")] == [True, False]
    assert not directory.exists()
    assert [m.content for m in (await store.offer(listed(ITEMS)))[1]] == [sha(FORMFILE)]
    assert not any(b"secret" in path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    assert (tmp_path / "contexts").stat().st_mode & 0o777 == 0o700


async def test_an_interrupted_upload_resumes(tmp_path: Path) -> None:
    """This works across a node restart."""
    store = ContextStore(tmp_path, caches_in(tmp_path))
    context_id, _ = await store.offer(listed(ITEMS))
    with pytest.raises(UsageError, match="was interrupted"):
        await store.receive(context_id, stream(sent(TOOL) + sent(PAGE)[:1040]))
    store = ContextStore(tmp_path, caches_in(tmp_path))
    with pytest.raises(NotFoundError):
        await store.receive(context_id, stream())
    context_id, missing = await store.offer(listed(ITEMS))
    assert set(missing) == {MissingFile(sha(PAGE), 1000, len(PAGE)), MissingFile(sha(FORMFILE), 0, len(FORMFILE))}
    with pytest.raises(NotFoundError, match="is missing on the node"):
        async with store.opened(context_id, formfile="Formfile"):
            pass
    await store.receive(context_id, stream(sent(PAGE, offset=1000) + sent(FORMFILE)))
    async with store.opened(context_id, formfile="Formfile") as directory:
        assert (directory / "www" / "index.html").read_bytes() == PAGE


async def test_content_that_does_not_match_the_offer_is_rejected(tmp_path: Path) -> None:
    store = ContextStore(tmp_path, caches_in(tmp_path))
    context_id, _ = await store.offer(listed(ITEMS))
    for body, message in (
        (sent(PAGE[::-1], content=sha(PAGE)), "changed during the upload"),
        (sent(b"other"), "is not part of the build context"),
        (sent(PAGE, offset=len(PAGE) + 1), "is not part of the build context"),
        (sent(PAGE)[:20], "was interrupted"),
    ):
        with pytest.raises(UsageError, match=message):
            await store.receive(context_id, stream(body))
    assert len((await store.offer(listed(ITEMS)))[1]) == 3


@pytest.mark.parametrize(
    "items",
    [
        [file("../x", b"")],
        [file("/etc/x", b"")],
        [file("a//b", b"")],
        [file("a\0b", b"")],
        [ContextItem("a", "link", content="/etc"), file("a/passwd", b"")],
        [file("a", b""), file("a-b", b""), file("a/b", b"")],
        [file("b", b""), file("a", b"")],
        [file("a", b""), file("a", b"")],
        [ContextItem("a", "file", content="../../../etc/passwd")],
    ],
)
async def test_an_unsafe_file_list_is_rejected(items: list[ContextItem], tmp_path: Path) -> None:
    """Paths must stay inside the context, and no item may be written through or over another."""
    with pytest.raises(UsageError):
        await ContextStore(tmp_path, caches_in(tmp_path)).offer(listed(items))
    with pytest.raises(UsageError, match="invalid file list"):
        await ContextStore(tmp_path, caches_in(tmp_path)).offer(stream(b"[1]\n"))


async def test_files_are_evicted_only_after_their_build(tmp_path: Path) -> None:
    """The scratch directory of a running build stays too, unlike one that a crash left."""
    caches = caches_in(tmp_path)
    store = ContextStore(tmp_path, caches)
    (tmp_path / "context-left" / "www").mkdir(parents=True)
    context_id, _ = await store.offer(listed(ITEMS))
    await store.receive(context_id, stream(sent(FORMFILE) + sent(PAGE) + sent(TOOL)))
    caches.evict(Scope.ALL)
    async with store.opened(context_id, formfile="Formfile") as context:
        caches.evict(Scope.ALL)
        assert (context / "www/index.html").read_bytes() == PAGE
        assert list(tmp_path.glob("context-*")) == [context]
    assert caches.evict(Scope.ALL).freed_bytes > len(PAGE)
    assert not list((tmp_path / "contexts").iterdir())
