"""The exported file: only a whole and unaltered one is accepted."""

import pytest

from formation.backup.archive import Kind
from formation.backup.keyring import Keyring, seal_keyring
from formation.client.backups.files import VerifiedFile, extract_disks
from formation.core.crypto.keys import KeyPair
from formation.core.errors import DeniedError, UsageError
from tests.unit.backup.archives import CONTENT, OWNER, SPEC, archive_of, read_archive
from tests.unit.backup.points import BLOCK_SIZE_BYTES, GIB


def test_the_records_do_not_depend_on_how_the_file_is_split(tmp_path):
    data = archive_of(tmp_path)
    records = read_archive(data)
    assert data.startswith(b"formation-backup 1\n")
    assert [record.kind for record in records[:2] + records[-2:]] == [Kind.HEADER, Kind.OBJECT, Kind.IMAGE, Kind.END]
    assert read_archive(data, step=1) == records


def test_every_truncation_and_every_changed_byte_is_rejected(tmp_path):
    data = archive_of(tmp_path)
    for at in range(len(data)):
        with pytest.raises(
            UsageError, match="is truncated" if at >= len(b"formation-backup 1\n") else "not a Formation backup"
        ):
            read_archive(data[:at])
        with pytest.raises(UsageError):
            read_archive(data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :])


def test_errors_name_the_cause(tmp_path):
    data = archive_of(tmp_path)
    for invalid, cause in (
        (b"\x7fELF" + bytes(100), "not a Formation backup"),
        (data.replace(b"backup 1\n", b"backup 2\n", 1), "has format 2"),
        (data + data, "data after the end"),
        (archive_of(tmp_path, size_bytes=1000), "point is larger than the header states"),
        (archive_of(tmp_path, image_size_bytes=2), "image is larger than the header states"),
        (archive_of(tmp_path, name="../x"), "damaged"),
    ):
        with pytest.raises(UsageError, match=cause):
            read_archive(invalid)


def test_a_consistent_file_still_needs_its_keys_and_its_image(tmp_path):
    """Anyone can recompute the checksum, so the header proves nothing."""
    with pytest.raises(DeniedError, match=OWNER.account_id):
        VerifiedFile([archive_of(tmp_path)], KeyPair(b"o" * 32), what="it")
    with pytest.raises(UsageError, match="invalid content"):
        VerifiedFile(
            [archive_of(tmp_path, sealed_keys=(seal_keyring(Keyring.generate(), OWNER.public_key),))], OWNER, what="it"
        )
    with pytest.raises(UsageError, match="not the one that the VM ran"):
        VerifiedFile([archive_of(tmp_path, image="sha256:" + "2" * 64)], OWNER, what="it")


def test_the_disks_are_extracted_only_from_a_whole_file(tmp_path):
    data, out = archive_of(tmp_path), tmp_path / "out"
    out.mkdir()
    with pytest.raises(UsageError, match="truncated"):
        extract_disks(VerifiedFile([data[:-1]], OWNER, what="it"), out / "db")
    assert list(out.iterdir()) == []

    file = VerifiedFile([data], OWNER, what="it")
    assert file.attachment.spec == SPEC
    sizes = {path.name: path.stat().st_size for path in extract_disks(file, out / "db")}
    assert sizes == {"disk.raw": GIB, "volume-data.raw": GIB, "image.tar": 5}
    assert list(out.iterdir()) == [out / "db"]
    with (out / "db" / "disk.raw").open("rb") as disk:
        for number, content in CONTENT.items():
            disk.seek(number * BLOCK_SIZE_BYTES)
            assert disk.read(BLOCK_SIZE_BYTES) == content
