"""Layers from our writer, as erofs-utils reads them. `oci/test_boot.py` has a guest read the same files."""

from __future__ import annotations

import os
import random
import shutil
import stat
import subprocess
from pathlib import Path

import pytest

from formation.core.ids import digest_of
from formation.pack.fs.erofs import extract_erofs
from formation.pack.fs.erofs_content import CLUSTER_SIZE_BYTES, Spool
from formation.pack.fs.erofs_reader import read_erofs
from formation.pack.fs.erofs_writer import Inode, LayerWriter

pytestmark = pytest.mark.skipif(shutil.which("fsck.erofs") is None, reason="no erofs-utils: ./bootstrap setup")


def boundary_files() -> dict[str, bytes]:
    """Return files that end around each boundary of the format, with clusters that compress well, barely and not at all."""
    noise = random.Random(0).randbytes(3 * CLUSTER_SIZE_BYTES)
    kinds = {
        "noise": noise,
        "zeros": bytes(len(noise)),
        "barely": bytes(5000) + noise,
        "noise-first": noise[:CLUSTER_SIZE_BYTES] + b"text" * CLUSTER_SIZE_BYTES,
        "halves": b"".join(noise[at : at + 100] * 2 for at in range(0, len(noise), 200)),
    }
    ends = (1, 4032, 4096, 8192, 12288, CLUSTER_SIZE_BYTES, CLUSTER_SIZE_BYTES + 4096, 2 * CLUSTER_SIZE_BYTES + 9000)
    return {f"{kind}-{end + more}": data[: end + more] for kind, data in kinds.items() for end in ends for more in (-1, 0, 1)}


@pytest.mark.parametrize("attributes", [(), (("user.a", b"1"),), (("user.a", b""), ("user.b", b"x" * 3001))])
def test_files_of_every_layout_read_back(tmp_path: Path, attributes: tuple[tuple[str, bytes], ...]) -> None:
    files = boundary_files() | dict.fromkeys(("!", "caf�", *(letter * 255 for letter in "abcdefghijklmnopq")), b"x")
    with (tmp_path / "spool").open("w+b") as file:
        spool, entries = Spool(file), {b"link": Inode(mode=stat.S_IFLNK | 0o777, data=b"x" * 4095)}
        for name, data in files.items():
            content = spool.add(data[at : at + CLUSTER_SIZE_BYTES] for at in range(0, len(data), CLUSTER_SIZE_BYTES))
            entries[os.fsencode(name)] = Inode(mode=stat.S_IFREG | 0o644, attributes=attributes, data=content)
        writer = LayerWriter(Inode(mode=stat.S_IFDIR | 0o755, attributes=attributes, data=entries))
        writer.write(layer := tmp_path / "layer", spool)
    assert layer.stat().st_size == writer.size_bytes < sum(map(len, files.values())) + len(files) * 2048
    extract_erofs(layer, tree := tmp_path / "tree")
    assert [name for name, data in files.items() if (tree / name).read_bytes() != data] == []
    assert os.readlink(tree / "link") == "x" * 4095
    assert all(entry.attributes == dict(attributes) for entry in read_erofs(layer) if entry.path != "link")


def test_a_layer_with_extreme_metadata_is_valid_and_the_same_everywhere(tmp_path: Path) -> None:
    """Nodes share layers by digest. If the writer or LZ4 changes this one, `oci.layers.VERSION` must change too."""
    data, owner_id = boundary_files()[f"halves-{CLUSTER_SIZE_BYTES}"], 2**32 - 2
    attributes = (("security.capability", bytes(20)), ("user.large", b"x" * 0xFFFF))
    with (tmp_path / "spool").open("w+b") as file:
        spool = Spool(file)
        large = Inode(mode=stat.S_IFREG | 0o4755, user_id=owner_id, attributes=attributes, data=spool.add([data]))
        entries = dict.fromkeys((b"%d" % number for number in range(3000)), Inode(mode=stat.S_IFIFO))
        entries |= {b"large": large, b"-whiteout": Inode(mode=stat.S_IFCHR)}
        LayerWriter(Inode(mode=stat.S_IFDIR | 0o755, data=entries)).write(layer := tmp_path / "layer", spool)
    subprocess.run(["fsck.erofs", "--extract", layer], check=True)
    found = {entry.path: entry for entry in read_erofs(layer)}
    assert (len(found), len({entry.inode for entry in found.values()})) == (3003, 4)
    assert (found["large"].user_id, found["large"].attributes) == (owner_id, dict(attributes))
    assert digest_of(layer.read_bytes()) == "sha256:143c24095834f0e544187d96542e25bd9ba99813882950a0983e4786fc648760"
