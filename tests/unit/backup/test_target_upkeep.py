"""Which files are verified, which backups may go, pruning without space, and targets that hang."""

import os
import signal
import threading
from contextlib import closing, suppress
from random import Random

import pytest

from formation.backup.target import watch
from formation.backup.target.history import BackupName, Schedule, expendable
from formation.backup.target.location import Access
from formation.backup.target.rclone import open_storage
from formation.backup.target.storage import AbsentTargetError, Directory, TargetFullError, check_writable, read_marker
from formation.backup.target.verification import CYCLE_MS, DAY_MS, StoredFile, due_files
from formation.backup.target.watch import SilentTargetError, Watched
from formation.core.errors import HostError, UnavailableError
from tests.unit.backup import test_targets
from tests.unit.backup.test_targets import KilledError

site = test_targets.site


def test_daily_runs_read_every_file_once_in_a_cycle_in_similar_shares():
    rng, counts = Random(0), []
    files = {name: StoredFile(0, False, name, 1) for name in (rng.randbytes(12).hex() for _ in range(2800))}
    for now_ms in range(DAY_MS, CYCLE_MS + 1, DAY_MS):
        counts.append(len(due := due_files(files.values(), now_ms)))
        files |= {file.name: file._replace(verified_ms=now_ms, is_read=True) for file in due}
    assert (sum(counts), all(file.is_read for file in files.values())) == (2800, True)
    assert 60 < min(counts) <= max(counts) < 140


def test_the_last_whole_backup_of_each_volume_is_never_given_up():
    names = [BackupName("shop", "writer", number, number, 1) for number in range(6)]
    parts = dict(zip(names, 3 * [{"db", "photos"}] + 3 * [{"db"}], strict=True))
    assert expendable(parts, {names[2], names[5]}, Schedule()) == [names[3], names[0]]


def test_no_interruption_looks_like_damage(site):
    for version in range(1, 19):
        site.storage.changes_left = version % 9
        with suppress(KilledError):
            site.back_up(version)
        site.storage.changes_left = float("inf")
        with site.opened() as repository:
            assert repository.damaged(repository.backups()) == []


def test_pruning_without_any_room_deletes_what_it_can_and_loses_nothing(site, monkeypatch):
    def write(*_):
        raise TargetFullError("full")

    site.back_up(1)
    site.back_up(2)
    before_bytes = sum(site.files().values())
    monkeypatch.setattr(site.storage, "write", write)
    with site.opened() as repository:
        repository.ledger.remove(repository.backups()[0])
        repository.prune(Schedule(), is_tight=True)
    assert (site.restorable(), sum(site.files().values()) < before_bytes) == ([2], True)


@pytest.mark.parametrize("unreadable", ["packs", ""])
def test_a_passing_read_error_costs_no_data(site, monkeypatch, unreadable):
    def read(path, *span):
        if path.startswith(unreadable):
            raise HostError("a loose cable")
        return Directory.read(site.storage, path, *span)

    site.back_up(1)
    with monkeypatch.context() as patch, suppress(HostError):
        patch.setattr(site.storage, "read", read)
        site.back_up(2, reads_data=True)
    with site.opened() as repository:
        assert len(repository.damaged(repository.backups())) == (1 if unreadable else 0)
    assert site.restorable()[0] == 1


@pytest.fixture
def impatient(monkeypatch):
    for name, value in {"TICK_S": 0.005, "OVERDUE_S": 0.01, "PROBE_EVERY_S": 0.01, "ABANDONED_COUNT_MAX": 4}.items():
        monkeypatch.setattr(watch, name, value)


def test_a_slow_target_is_awaited_while_it_responds_to_probes(tmp_path, impatient):
    probes, slow = threading.Semaphore(0), Directory(str(tmp_path))
    slow.probe, slow.list = probes.release, lambda _: [probes.acquire(timeout=30) for _ in range(3)]
    assert Watched(slow).list("packs") == 3 * [True]


def test_a_target_that_cannot_be_interrupted_gets_a_bounded_number_of_threads(tmp_path, monkeypatch, impatient):
    monkeypatch.setattr(watch, "PROBE_TIMEOUT_S", 0.01)
    returned, stuck, before = threading.Event(), Directory(str(tmp_path)), set(threading.enumerate())
    stuck.probe = stuck.list = lambda *_: returned.wait()
    for _ in range(10):
        with pytest.raises(SilentTargetError):
            Watched(stuck).list("packs")
    threads = set(threading.enumerate()) - before
    returned.set()
    assert [thread.daemon for thread in threads] == 4 * [True]
    for thread in threads:
        thread.join()
    monkeypatch.setattr(watch, "PROBE_TIMEOUT_S", 30)
    assert Watched(stuck).list("packs")


@pytest.mark.slow
def test_a_directory_is_used_by_a_child_that_ends_with_its_storage(tmp_path):
    data = os.urandom(3_000_000)
    with closing(open_storage(Access(location=str(tmp_path / "dísk")))) as storage:
        with pytest.raises(AbsentTargetError) as raised:
            storage.write("file", [data])
        assert "mount" in raised.value.hint
        read_marker(storage, may_create=True)
        storage.write("file", [data[:5], data[5:]])
        assert (storage.read("file", 1, 2 * len(data)), storage.read("file", len(data), 1)) == (data[1:], b"")
        (child := storage._inner._process).send_signal(signal.SIGSTOP)
        threading.Timer(0.05, storage.close).start()
        with pytest.raises(UnavailableError, match="interrupted"):
            check_writable(storage)
    assert child.wait(30) == -signal.SIGKILL
