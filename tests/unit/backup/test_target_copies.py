"""A server copies a lost machine's packs by itself, so that they do not cross the line again."""

import os
import shutil
from contextlib import closing, contextmanager

import pytest

from formation.backup.target.location import Access
from formation.backup.target.packs import Packs
from formation.backup.target.rclone import open_storage
from formation.backup.target.repository import _File
from formation.backup.target.storage import read_marker
from formation.backup.writer import write_point
from formation.client.backups.credentials import find_access
from formation.core.units import MIB
from tests.target_servers import KEY_ID, SECRET, Relay, minio_server, openssh_server
from tests.unit.backup.points import KEYRING

pytestmark = [pytest.mark.deep("backups"), pytest.mark.skipif(not shutil.which("rclone"), reason="needs rclone")]


@contextmanager
def locked_bucket(folder, traffic):
    with minio_server(folder) as (port, mc), closing(Relay(port)) as relay:
        mc("mb --with-lock s3/safe")
        mc("retention set --default COMPLIANCE 1d s3/safe")
        relay.watch = relay.hold = lambda data: traffic.append(len(data))
        yield Access(location=f"s3:http://127.0.0.1:{relay.server_address[1]}/safe/home", key_id=KEY_ID, secret=SECRET)


@contextmanager
def sftp(folder, _traffic):
    with openssh_server(folder) as (port, _):
        yield find_access(f"sftp://root@127.0.0.1:{port}{folder}/backups", folder / "user")


NO_SFTP_COPY = pytest.mark.xfail(strict=True, raises=AssertionError, reason="Debian's rclone cannot link files over SFTP")
AS_ROOT = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")


@pytest.mark.parametrize("server", [locked_bucket, pytest.param(sftp, marks=[NO_SFTP_COPY, AS_ROOT])])
def test_only_the_packs_of_the_wanted_tree_are_copied_within_the_server(tmp_path, server):
    def packs(writer):
        return closing(Packs(storage, f"packs/shop.{writer}", tmp_path / writer, lambda: None))

    def store(size_bytes):
        data = os.urandom(size_bytes)
        point = write_point(old, KEYRING, [_File(size_bytes, lambda at: data[at : at + MIB // 4])], base=None, attachment=b"")
        old.flush()
        return point.root

    traffic = []
    with server(tmp_path, traffic) as access, closing(open_storage(access)) as storage:
        read_marker(storage, may_create=True)
        with packs("old") as old:
            wanted, other = store(20 * MIB), store(MIB)
        traffic.clear()
        with packs("new") as new:
            new.copy_trees("packs/shop.old", [wanted], tmp_path / "source")
            assert (new.is_whole(wanted), new.has(other)) == (True, False)
            assert sum(traffic) < MIB
            for name, size_bytes in new.index.packs().items():
                new.verify(name, size_bytes)
            assert not new.index.damaged_packs()
