from __future__ import annotations

import io
import tarfile
import tempfile
from collections.abc import Iterable, Mapping
from functools import partial
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from formation.pack.oci.merge import Directory, MergedFiles, difference
from formation.pack.oci.stored_tree import decode_tree, encode_tree
from formation.pack.oci.tar import TarMember, TarReader
from tests.property.pack.test_pack_properties import mistake_of
from tests.unit.pack.container_images import link, make_tar, member
from tests.unit.pack.oci.test_merge import WHITEOUT, unpack

Member = tuple[tarfile.TarInfo, bytes]

_parts = st.sampled_from(["a", "b", "c", "a", "b", "c", ".wh.a", ".wh.b", ".wh..wh..opq", "..", ".", "", ".wh...", ".wh."])
_names = st.lists(_parts, min_size=1, max_size=4).map("/".join)
_kinds = st.sampled_from([tarfile.REGTYPE, tarfile.REGTYPE, tarfile.DIRTYPE, tarfile.SYMTYPE, tarfile.LNKTYPE, tarfile.CHRTYPE])


@st.composite
def _members(draw: st.DrawFn) -> Member:
    kind = draw(_kinds)
    content = draw(st.sampled_from(["1", "2"])) if kind == tarfile.REGTYPE else ""
    return member(draw(_names), content, type=kind, linkname=draw(_names) if kind in (tarfile.SYMTYPE, tarfile.LNKTYPE) else "")


_layers = st.lists(st.lists(_members(), max_size=6), min_size=1, max_size=3)


# A base layer to remove and replace files in. Without it, only one example in ten has a whiteout.
_BASE = [member("a/a", "0"), member("a/b/c", "0"), member("b/a/a", "0"), member("b/c", "0"), link("c", "a")]


def stacked(trees: Iterable[Mapping[str, str]]) -> dict[str, str]:
    """Return the overlayfs view of these trees, given lowest first."""
    seen: dict[str, str] = {}
    for tree in trees:
        for path, kind in tree.items():
            # Lower entries stay visible only if a directory covers a directory.
            if not (kind == "/" and seen.get(path) == "/"):
                seen = {p: k for p, k in seen.items() if p != path and not p.startswith(f"{path}/")}
            if kind != WHITEOUT:
                seen[path] = kind
    return seen


def layers_of(
    layers: list[list[Member]], *, is_strict: bool, is_stored: bool = False
) -> tuple[list[dict[str, str]], dict[str, str]]:
    """Return each layer's tree and the merged tree. A rejected member raises if `is_strict`, and is skipped otherwise."""
    kept: list[list[TarMember]] = []
    for layer in layers:
        kept.append([])
        for each in layer:
            kept[-1] += TarReader(io.BytesIO(make_tar(each)), what="layer")
            if not is_strict and mistake_of(partial(trees_of, kept)) is not None:
                kept[-1].pop()
    return trees_of(kept, is_stored=is_stored)


def trees_of(layers: list[list[TarMember]], *, is_stored: bool = False) -> tuple[list[dict[str, str]], dict[str, str]]:
    files = MergedFiles()
    below, trees, content = None, [], 0
    for layer in layers:
        files.begin_layer("layer")
        for each in layer:
            content += 1
            files.apply(each, content=content)
        now = files.snapshot()
        trees.append(listed(difference(below, now)))
        if is_stored:
            state, _ = decode_tree(encode_tree(files.save(), []))
            files = MergedFiles()
            files.restore(state)
        below = files.snapshot()
    return trees, listed(difference(None, files.snapshot()))


def listed(part: Directory | None, above: str = "") -> dict[str, str]:
    """Return the tree in the format that `look` uses for trees on disk."""
    found: dict[str, str] = {}
    for name, entry in part.entries.items() if part else ():
        if isinstance(entry, Directory):
            found |= {above + name: "/"} | listed(entry, f"{above}{name}/")
        else:
            found[above + name] = WHITEOUT if entry is None else f"{entry.file.content}{entry.file.target}"
    return found


@given(_layers)
@settings(max_examples=120, deadline=None)
@pytest.mark.slow
def test_stacked_layer_trees_equal_the_merged_tree(layers: list[list[Member]]) -> None:
    trees, one = layers_of([_BASE, *layers], is_strict=False)
    assert WHITEOUT not in one.values()
    assert stacked(trees) == one


@given(_layers)
@settings(max_examples=120, deadline=None)
@pytest.mark.slow
def test_continuing_from_a_stored_tree_gives_the_same_trees(layers: list[list[Member]]) -> None:
    assert layers_of([_BASE, *layers], is_strict=False, is_stored=True) == layers_of([_BASE, *layers], is_strict=False)


@given(_layers)
@settings(max_examples=40, deadline=None)
def test_unpacking_writes_nothing_outside_the_target(layers: list[list[Member]]) -> None:
    """The files on disk are exactly those that were validated."""
    with tempfile.TemporaryDirectory() as name:
        place = Path(name) / "in" / "deeper"
        place.mkdir(parents=True)
        trees: list[dict[str, str]] = []
        if mistake_of(lambda: trees.extend(unpack(place / "image", *(make_tar(*layer) for layer in layers)))) is None:
            assert [tree.keys() for tree in trees] == [tree.keys() for tree in layers_of(layers, is_strict=True)[0]]
        assert [path.name for path in Path(name).iterdir()] == ["in"]
        assert [path.name for path in place.parent.iterdir()] == ["deeper"]


@given(st.data())
@settings(max_examples=300, deadline=None)
@pytest.mark.slow
def test_any_bytes_are_a_tar_or_a_usage_error(data: st.DataObject) -> None:
    """The reader also never returns more bytes than the archive has."""
    good = make_tar(
        member("a" * 120, "x" * 600), member("b", pax_headers={"SCHILY.xattr.user.a": "b"}), form=tarfile.PAX_FORMAT
    )
    raw = bytearray(good[: data.draw(st.integers(0, len(good)))])
    for at, value in data.draw(st.lists(st.tuples(st.integers(0, 4000), st.integers(0, 255)), max_size=5)):
        if at < len(raw):
            raw[at] = value
            # Fix the header checksum, so that parsing gets past it.
            start = at // 512 * 512
            header = raw[start : start + 512]
            header[148:156] = b"        "
            raw[start + 148 : start + 156] = b"%06o\0 " % sum(header)
    read_bytes = 0

    def count(piece: bytes) -> None:
        nonlocal read_bytes
        read_bytes += len(piece)

    def read_all() -> None:
        reader = TarReader(io.BytesIO(bytes(raw)), what="layer")
        for _ in reader:
            reader.copy(count)

    error = mistake_of(read_all)
    assert error is None or error.message.startswith("layer")
    assert read_bytes <= len(raw)
