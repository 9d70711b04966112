"""Object locks and unfinished uploads, on real S3 servers."""

import json
import os
import shutil
import time
from contextlib import closing
from datetime import datetime
from functools import partial
from urllib.parse import quote

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from bench.macro import s3_server
from formation.backup.target.bucket import Bucket, Lock
from formation.backup.target.history import Schedule
from formation.backup.target.location import Access
from formation.backup.target.rclone import open_storage
from formation.backup.target.storage import read_marker
from formation.backup.target.verification import DAY_MS
from formation.core.errors import FormationError, UnavailableError
from formation.core.units import MIB
from formation.node.features.backups.targets.entry import Entry
from formation.node.features.backups.targets.settings import StoredTarget
from formation.node.features.backups.targets.upkeep.bucket import EVERY_MS, tend_bucket
from formation.node.features.backups.targets.upkeep.findings import target_notes, target_problems
from formation.node.features.backups.targets.upkeep.routine import is_sweep_due
from tests.private_authority import authoritys_certificate, respond, serve_tls
from tests.target_servers import KEY_ID, SECRET, Relay, minio_server
from tests.unit.backup.real_target import WRITER

deep = pytest.mark.deep("backups")
OTHER = "0" * 16
OWN_FILES = (
    f"backups/shop.{WRITER.writer}.1.1.1",
    f"packs/shop.{WRITER.writer}/a/a-1-1-1",
    f"folders/{WRITER.writer}.{OTHER}/data/aa/aa",
)
OTHER_FILE = f"packs/shop.{OTHER}/a/a-1-1-1"


def entry_of(access, folder):
    return Entry(StoredTarget(access=access, key=WRITER, schedule=Schedule(), account="a", name="far", marker=""), folder)


def now_ms():
    return time.time_ns() // 1_000_000


class LockedBucket:
    """Its files were written when it locked them for one day."""

    def __init__(self, folder, port, mc):
        self.folder, self.mc, self.location = folder, mc, f"s3:http://127.0.0.1:{port}/safe/my%2Bhome"
        mc("mb --with-lock s3/safe")
        mc("retention set --default COMPLIANCE 1d s3/safe")
        self.entry = entry_of(Access(location=self.location, key_id=KEY_ID, secret=SECRET), folder)
        with closing(open_storage(self.entry.target.access)) as storage:
            self.notes = storage.prepare(may_create=False)
            self.marker = f"formation-target/{read_marker(storage, may_create=True)}"
            for path in (*OWN_FILES, OTHER_FILE):
                storage.write(path, [b"x"])

    def days_left(self, path):
        until = json.loads(self.mc(f"retention info --json s3/safe/my+home/{path}"))["until"]
        return round((datetime.fromisoformat(until).timestamp() * 1000 - now_ms()) / DAY_MS)

    def problems(self):
        return [each.text for each in target_problems(self.entry.target, now_ms())]


@pytest.fixture
def safe(tmp_path):
    with minio_server(tmp_path) as server:
        yield LockedBucket(tmp_path, *server)


@deep
async def test_the_locks_of_a_nodes_files_are_renewed_and_never_shortened(safe):
    assert "locks files for 1 day" in safe.notes[1]
    safe.mc("retention set --default COMPLIANCE 8d s3/safe")
    safe.mc(f"retention set COMPLIANCE 30d s3/safe/my+home/{OWN_FILES[0]}")
    await tend_bucket(safe.entry, start_ms := now_ms())
    assert [safe.days_left(path) for path in (*OWN_FILES, safe.marker, OTHER_FILE)] == [30, 8, 8, 8, 1]
    for days, until_days in ((1, 8), (3, 11)):
        await tend_bucket(safe.entry, start_ms + days * DAY_MS)
        assert (safe.entry.target.locked_until_ms, safe.problems()) == (start_ms + until_days * DAY_MS, [])


@deep
async def test_a_key_that_may_not_extend_locks_is_a_problem_until_it_may(safe):
    actions = ["s3:ListBucket", "s3:GetObject", "s3:PutObject", "s3:GetBucketObjectLockConfiguration"]
    safe.mc(f"admin user add s3 writer {SECRET}")
    safe.entry.update(access=Access(location=safe.location, key_id="writer", secret=SECRET))
    for name, allowed in {"few": actions, "enough": ["s3:GetObjectRetention", "s3:PutObjectRetention"]}.items():
        rule = {"Effect": "Allow", "Action": allowed, "Resource": ["arn:aws:s3:::safe*"]}
        (safe.folder / name).write_text(json.dumps({"Version": "2012-10-17", "Statement": [rule]}))
        safe.mc(f"admin policy create s3 {name} {safe.folder / name}")
        safe.mc(f"admin policy attach s3 {name} --user writer")
        await tend_bucket(safe.entry, now_ms())
        assert ["were not extended" in text and "AccessDenied" in text for text in safe.problems()] == [True] * (name == "few")


@deep
def test_any_name_is_signed_and_only_with_the_targets_own_key(safe, monkeypatch):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", KEY_ID)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)
    location = safe.location + quote(" ä&=;%2F?#~*")
    with closing(open_storage(access := Access(location=location, key_id=KEY_ID, secret=SECRET))) as storage:
        storage.write(OWN_FILES[0], [b"x"])
    assert Bucket(access).paths("backups/", "") == ([OWN_FILES[0]], "")
    Bucket(access).extend_lock(OWN_FILES[0], Lock("COMPLIANCE", 2))
    for key_id, secret in (("", ""), (KEY_ID, "wröng"), ("line\nbreak", SECRET), ("€", SECRET)):
        with pytest.raises(FormationError) as raised:
            Bucket(Access(location=location, key_id=key_id, secret=secret)).paths("", "")
        assert "break" not in raised.value.message


@deep
@pytest.mark.skipif(not shutil.which("weed"), reason="needs SeaweedFS")
async def test_the_parts_of_a_killed_upload_are_deleted(tmp_path):
    """MinIO cannot list unfinished uploads by a prefix, and deletes them itself."""

    def kill_during_upload(path):
        with closing(open_storage(access)) as storage, pytest.raises(UnavailableError):  # noqa: PT012
            relay.watch = lambda data: b"partNumber=3" in data and storage.close()
            storage.write(path, [os.urandom(40 * MIB)])

    with s3_server.s3_server(tmp_path / "s3") as port, closing(Relay(port)) as relay:
        location = f"s3:http://127.0.0.1:{relay.server_address[1]}/home/backups"
        entry = entry_of(access := Access(location=location, key_id=s3_server.KEY_ID, secret=s3_server.SECRET), tmp_path)
        with closing(open_storage(access)) as storage:
            storage.prepare(may_create=True)
        paths = [f"folders/{OTHER}.{OTHER}/data/aa/aa", OWN_FILES[2]]
        for path in paths:
            await trio.to_thread.run_sync(kill_during_upload, path)
        assert sorted(path for path, _ in Bucket(access).uploads("")) == paths
        await tend_bucket(entry, now_ms())
        assert ([path for path, _ in Bucket(access).uploads("")], target_notes(entry.target, now_ms())) == (paths[:1], [])


@pytest.mark.parametrize(("location", "is_due"), [("s3://safe/home", True), ("/mnt/usb", False)])
def test_a_bucket_is_tended_also_between_rare_backups(tmp_path, location, is_due):
    entry = entry_of(Access(location=location), tmp_path)
    entry.update(schedule=Schedule(every_s=7 * 86_400))
    assert is_sweep_due(entry.target, EVERY_MS) == is_due


ANY_BUCKET = Bucket(Access(location="s3:http://127.0.0.1:1/safe/home"))
TAGS = ("Mode", "Days", "Years", "Contents", "Key", "Upload", "UploadId", "NextContinuationToken")
TEXTS = st.sampled_from(["", "COMPLIANCE", "1", "-1", "99999", "²", "home/folders/a", "&a;", "<!DOCTYPE a>"])
ELEMENTS = st.recursive(
    TEXTS, lambda inner: st.builds(lambda tag, rest: f"<{tag}>{''.join(rest)}</{tag}>", st.sampled_from(TAGS), st.lists(inner))
)


@given(st.sampled_from([200, 301, 403, 404, 500]), st.binary() | ELEMENTS.map(str.encode))
def test_any_response_gives_a_result_or_an_error_of_ours(status, content):
    ANY_BUCKET._send = lambda *_: (status, content, "")
    for request in (ANY_BUCKET.lock, lambda: ANY_BUCKET.paths("", ""), lambda: ANY_BUCKET.uploads("")):
        try:
            request()
        except FormationError as exc:
            assert exc.message.startswith("cannot use s3:")  # noqa: PT017


async def test_a_private_authority_is_trusted_once_the_host_trusts_it(nursery, tmp_path, monkeypatch):
    certificate = authoritys_certificate(tmp_path / "own.pem")
    port = await serve_tls(nursery, certificate, partial(respond, 404, b""))
    access = Access(location=f"s3:https://127.0.0.1:{port}/safe", key_id=KEY_ID, secret=SECRET)
    with pytest.raises(UnavailableError):
        await trio.to_thread.run_sync(Bucket(access).lock)
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
    assert await trio.to_thread.run_sync(Bucket(access).lock) is None
