"""The real rclone against the habits of S3 providers and of OpenSSH."""

import hashlib
import json
import os
import shutil
import sys
from base64 import b64encode
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import pytest

from formation.backup.parallel import map_in_threads
from formation.backup.target import history
from formation.backup.target.location import Access
from formation.backup.target.rclone import BUFFERED_SIZE_MAX_BYTES, open_storage
from formation.backup.target.storage import DeletionDeniedError, TargetFullError, check_writable, read_marker
from formation.client.backups.credentials import find_access
from formation.core.errors import NotFoundError
from formation.core.units import MIB
from tests.runner.tiers import sweep
from tests.target_servers import SECRET, Relay, minio_server, openssh_server, serving
from tests.unit.backup.test_targets import Site

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("rclone"), reason="needs rclone")]
# `./bootstrap test --deep` installs it.
NEWEST_RCLONE = Path(sys.prefix, "rclone/bin/rclone")
# The host folders of an app can have files of each size.
SIZES_BYTES = (17 * MIB, BUFFERED_SIZE_MAX_BYTES, BUFFERED_SIZE_MAX_BYTES + 1, 40 * MIB)


@pytest.fixture(autouse=True, params=sweep(["installed", "newest"], "backups"))
def rclone(request, monkeypatch):
    if request.param == "newest":
        if not NEWEST_RCLONE.exists():
            pytest.skip("needs the newest rclone")
        monkeypatch.setenv("PATH", f"{NEWEST_RCLONE.parent}:{os.environ['PATH']}")


def bucket(port, name, user="owner"):
    return closing(open_storage(Access(location=f"s3:http://127.0.0.1:{port}/{name}/formation", key_id=user, secret=SECRET)))


class StrictS3(BaseHTTPRequestHandler):
    """Like R2, it returns version ids and rejects them. Like AWS with object lock, it demands Content-MD5."""

    protocol_version = "HTTP/1.1"

    def respond(self):
        body, files = self.rfile.read(int(self.headers["Content-Length"] or 0)), self.server.files
        url, status, content = urlsplit(self.path), 200, b""
        path, query = url.path, parse_qs(url.query, keep_blank_values=True)
        if "versionId" in query:
            status = 501
        elif self.command == "POST":
            content = b"<Result><UploadId>1</UploadId></Result>"
            files[path] = b"".join(files.pop(part) for part in sorted(each for each in files if each[0] == path))
        elif self.command == "PUT":
            files[(path, int(query["partNumber"][0])) if "partNumber" in query else path] = body
            status = 200 if self.headers["Content-MD5"] == b64encode(hashlib.md5(body).digest()).decode() else 400
        elif path not in files:
            status = 404
        elif self.command == "DELETE":
            del files[path]
        else:
            content = files[path]
        self.send_response(status)
        for name, value in {"x-amz-version-id": "7e", "ETag": f'"{"0" * 32}"', "Content-Length": len(content)}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else content)

    do_GET = do_HEAD = do_POST = do_PUT = do_DELETE = respond  # noqa: N815


@pytest.mark.parametrize("size_bytes", SIZES_BYTES)
def test_uploads_have_a_checksum_and_no_request_names_a_version(size_bytes):
    server, pack = ThreadingHTTPServer(("127.0.0.1", 0), StrictS3), [b"x", os.urandom(size_bytes - 1)]
    server.files = {}
    with serving(server) as port, bucket(port, "home") as storage:
        assert check_writable(storage)
        storage.write("pack", pack)
    assert server.files == {"/home/formation/pack": b"".join(pack)}


@pytest.fixture
def minio(tmp_path_factory):
    with minio_server(tmp_path_factory.mktemp("minio")) as server:
        yield server


def check_each_size(storage):
    for size_bytes in SIZES_BYTES:
        storage.write(f"sizes/{size_bytes}", [data := os.urandom(size_bytes)])
        assert storage.read(f"sizes/{size_bytes}", 0, size_bytes) == data


@pytest.mark.deep("backups")
def test_a_locked_bucket_is_pruned(minio, tmp_path, monkeypatch):
    monkeypatch.setattr(history, "NEWEST_COUNT", 1)
    port, mc = minio
    mc("mb --with-lock s3/safe")
    mc("retention set --default COMPLIANCE 1d s3/safe")
    with bucket(port, "safe") as storage:
        assert "lifecycle rule" in storage.prepare(may_create=False)[0]
        site = Site(tmp_path, storage)
        assert ([site.back_up(version)[1] for version in (1, 2)], site.restorable()) == ([[], []], [2])
        check_each_size(storage)


@pytest.mark.deep("backups")
def test_a_bucket_is_created_only_on_request_and_its_quota_is_recognized(minio):
    port, mc = minio
    with bucket(port, "typo") as storage:
        with pytest.raises(NotFoundError, match="no bucket 'typo'"):
            storage.prepare(may_create=False)
        assert mc("ls s3/typo", check=False) is None
        assert "was created" in storage.prepare(may_create=True)[0]
        assert check_writable(storage)
        mc("quota set s3/typo --size 1MiB")
        with pytest.raises(TargetFullError):
            storage.write("pack", [bytes(16 * MIB)])


@pytest.mark.deep("backups")
def test_a_key_needs_only_to_list_read_and_write(minio, tmp_path, monkeypatch):
    monkeypatch.setattr(history, "NEWEST_COUNT", 1)
    port, mc = minio
    rule = {"Effect": "Allow", "Action": ["s3:ListBucket", "s3:GetObject", "s3:PutObject"], "Resource": ["arn:aws:s3:::log*"]}
    (tmp_path / "policy").write_text(json.dumps({"Version": "2012-10-17", "Statement": [rule]}))
    mc("mb s3/log")
    mc(f"admin user add s3 writer {SECRET}")
    mc(f"admin policy create s3 append {tmp_path / 'policy'}")
    mc("admin policy attach s3 append --user writer")
    with bucket(port, "log", "writer") as storage:
        assert (storage.prepare(may_create=False), check_writable(storage)) == ((), False)
        (site := Site(tmp_path, storage)).back_up(1)
        with pytest.raises(DeletionDeniedError):
            site.back_up(2)
        assert site.restorable() == [1, 2]
        check_each_size(storage)


@pytest.mark.deep("backups")
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@pytest.mark.parametrize("is_known", [True, False])
def test_openssh_needs_few_logins_and_any_one_host_key_and_can_be_full(tmp_path, monkeypatch, is_known):
    monkeypatch.setenv("HOME", str(tmp_path))
    with openssh_server(tmp_path) as (port, logins):
        if is_known:
            (tmp_path / ".ssh").mkdir()
            (tmp_path / ".ssh/known_hosts").write_text(f"[127.0.0.1]:{port} {(tmp_path / 'first.pub').read_text()}")
        with closing(open_storage(find_access(f"sftp://root@127.0.0.1:{port}{tmp_path}/target", tmp_path / "user"))) as storage:
            read_marker(storage, may_create=True)
            with map_in_threads(lambda number: storage.write(f"packs/{number}/{number}", [b"x"]), range(16)) as results:
                assert len(list(results)) == len(storage.list("packs")) == 16
            assert len(logins) <= 3
            (tmp_path / "target/small").symlink_to("/run")
            with pytest.raises(TargetFullError):
                storage.write("small/pack", [bytes(16 * MIB)])


@pytest.mark.deep("backups")
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_small_reads_over_sftp_download_little(tmp_path):
    """A restore reads the head of each pack, and about a hundred tiny blocks of each volume."""
    (tmp_path / "pack").write_bytes(pack := os.urandom(8 * MIB + 1000))
    with openssh_server(tmp_path) as (port, _), closing(Relay(port)) as relay:
        access, received = find_access(f"sftp://root@127.0.0.1:{relay.server_address[1]}{tmp_path}", tmp_path / "user"), []
        relay.hold = lambda data: received.append(len(data))
        with closing(open_storage(access)) as storage:
            for offset in (*range(0, 30_000, 300), 8 * MIB - 100, 8 * MIB + 900):
                assert storage.read("pack", offset, 300) == pack[offset : offset + 300]
            assert sum(received) < 2 * MIB
            storage.write("pack", [pack[::-1]])
            assert storage.read("pack", 300, 300) == pack[::-1][300:600]
