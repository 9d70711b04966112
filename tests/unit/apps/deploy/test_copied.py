"""Packing copied files. tests/unit/pack/base/test_copied.py gives the results to a guest."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from formation.apps.deploy.copied import PRIVATE_SIZE_MAX_BYTES, SIZE_MAX_BYTES, PreparedCopies, prepare_copied, write_archives
from formation.compose.definition import CopiedPath
from formation.core.errors import ConflictError, UsageError
from formation.core.model.workload.private import PrivateConfig, check_private


def prepare(source: Path, **options: int) -> PreparedCopies:
    return prepare_copied([CopiedPath(source=source, path="/app", is_read_only=True)], **options)


def test_the_digest_follows_content_and_modes_but_not_times(tmp_path: Path) -> None:
    file = tmp_path / "a"
    file.write_text("1")
    first = prepare(tmp_path)
    os.utime(file, (1, 1))
    assert prepare(tmp_path) == first
    file.chmod(0o755)
    second = prepare(tmp_path)
    file.write_text("2")
    assert len({first.digest, second.digest, prepare(tmp_path).digest}) == 3
    assert not first.needs_layer
    assert not first.notes
    check_private(PrivateConfig(files=first.private_files))


def test_secrets_in_a_large_directory_stay_out_of_the_image(tmp_path: Path) -> None:
    source, layer = tmp_path / "source", tmp_path / "layer"
    for directory in (source, layer):
        directory.mkdir()
    (source / "large").write_bytes(bytes(PRIVATE_SIZE_MAX_BYTES))
    (source / "large").chmod(0o644)
    for name, mode in ((".env", 0o644), ("token", 0o600)):
        (source / name).write_text("hunter2")
        (source / name).chmod(mode)
    prepared = prepare(source)
    write_archives(prepared, layer)
    assert b"hunter2" not in b"".join(path.read_bytes() for path in layer.iterdir())
    assert prepared.private_files[0].content.count(b"hunter2") == 2
    assert "other nodes can read" in prepared.notes[0]
    assert "may be a secret" in prepare(source, used_bytes=1 << 20).notes[1]
    (source / ".env").write_text("changed")
    assert prepare(source).layer_digest == prepared.layer_digest
    (source / "large").write_bytes(b"x" * PRIVATE_SIZE_MAX_BYTES)
    with pytest.raises(ConflictError, match="changed while it was copied"):
        write_archives(prepared, layer)


def test_a_link_is_never_followed(tmp_path: Path) -> None:
    (tmp_path / "outside").write_text("hunter2")
    (tmp_path / "source").mkdir()
    (tmp_path / "source/link").symlink_to("../outside")
    prepared = prepare(tmp_path / "source")
    assert b"hunter2" not in prepared.private_files[0].content
    assert "leads outside" in prepared.notes[0]


def test_what_cannot_be_copied_is_named(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="absent: No such file"):
        prepare(tmp_path / "absent")
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(UsageError, match="pipe: it is a named pipe"):
        prepare(tmp_path)
    with (tmp_path / "huge").open("wb") as file:
        file.truncate(SIZE_MAX_BYTES + 1)
    with pytest.raises(UsageError, match="can copy at most 2"):
        prepare(tmp_path / "huge")
