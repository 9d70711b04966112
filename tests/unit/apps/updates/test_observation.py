"""What an update makes of a guest's answers."""

import random
import subprocess

import pytest

from formation.apps.updates import data_use
from formation.core.model.guest_exec import BUSYBOX
from formation.core.model.workload.listeners import parse_open_ports
from formation.core.model.workload.service_sample import FileTimes, ServiceSample, parse_sample, sample_program
from formation.pack.base.rootfs import prepare_base
from formation.pack.builder.image import busybox_entries
from tests.cache import CACHE

LISTENERS = b"""\
   0: 00000000:0050 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 1 1
   1: 0100007F:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 2 1
   0: 00000000000000000000000000000000:0050 00000000000000000000000000000000:0000 0A 00000000:00000000
   1: 0000000000000000FFFF00000100007F:0051 00000000000000000000000000000000:0000 0A 00000000:00000000
 512: 8202000A:0035 00000000:0000 07 00000000:00000000 00:00000000 00000000     0        0 3 2
"""
SAMPLE = b"""\
now 200
btime 100
started 150
2: eth0    inet 10.0.2.130/24 scope global eth0\\       valid_lft forever
open lrwx------ '/proc/7/fd/3' -> '/data/it's.db'
open l-wx------ '/proc/7/fd/4' -> '/data/old (deleted)'
file 5 6 /data/a b
end
"""


def sample(files, open_files=()):
    times = {path: FileTimes(*each) for path, each in files.items()}
    return ServiceSample(
        now_s=200, booted_s=100, started_s=None, addresses=frozenset(), open_files=frozenset(open_files), files=times
    )


def test_only_ports_that_others_can_reach_are_listed():
    assert parse_open_ports(LISTENERS) == [("tcp", 80), ("udp", 53)]


def test_a_sample_counts_only_if_it_is_complete():
    parsed = parse_sample(SAMPLE)
    assert (parsed.addresses, parsed.open_files) == ({"10.0.2.130"}, {"/data/it's.db"})
    assert (parsed.started_s, parsed.files) == (150, {"/data/a b": FileTimes(5, 6)})
    assert parse_sample(SAMPLE.removesuffix(b"end\n")) is None


def test_damaged_answers_raise_nothing():
    rng, parsed_count = random.Random(1), 0
    for _ in range(2000):
        data = bytearray(LISTENERS + SAMPLE)
        for _ in range(rng.randrange(8)):
            at = rng.randrange(len(data))
            data[at : at + rng.randrange(3)] = rng.randbytes(rng.randrange(3))
        assert all(0 <= port < 2**16 for _, port in parse_open_ports(bytes(data)))
        parsed_count += parse_sample(bytes(data)) is not None
    assert 0 < parsed_count < 2000


@pytest.mark.slow
def test_the_program_lists_files_with_any_name(tmp_path, tmp_path_factory):
    busybox = tmp_path_factory.mktemp("bin") / "busybox"
    entries = busybox_entries(prepare_base(CACHE, report=print).initramfs_path)
    busybox.write_bytes(next(each.data for each in entries if each.name.endswith("bin/busybox")))
    busybox.chmod(0o755)
    names = ["plain", "a b", "it's", "$(touch x)", "-n", "ü", "deep/er/file"]
    (tmp_path / "deep/er").mkdir(parents=True)
    for name in names:
        (tmp_path / name).touch()
    arguments = [str(busybox) if each == BUSYBOX else each for each in sample_program([str(tmp_path)])]
    output = subprocess.run(arguments, capture_output=True, check=True, cwd=tmp_path).stdout
    assert parse_sample(output).files.keys() == {str(tmp_path / name) for name in names}


def test_open_files_are_preferred_and_logs_and_inner_mounts_are_left_out():
    files = dict.fromkeys(["/data/config", "/data/app.log", "/data/logs/x", "/data/media/a", "/data/catalog.db"], (0, 0))
    mounts = ["/data", "/data/media"]
    assert data_use._choose(sample(files, ["/data/app.log"]), "/data", mounts) == ("/data/config", "/data/catalog.db")
    assert data_use._choose(sample(files, ["/data/catalog.db"]), "/data", mounts) == ("/data/catalog.db",)


@pytest.mark.parametrize(
    ("files", "open_files", "is_used"),
    [
        ({"db": (0, 0)}, ["new.db"], False),
        ({"db": (0, 0)}, ["db"], True),
        ({"db": (101, 0)}, [], True),
        ({"db": (0, 101)}, [], True),
        ({}, [], True),
    ],
)
def test_data_is_used_if_it_is_open_read_written_or_all_moved(files, open_files, is_used):
    assert data_use._has_used(sample(files, open_files), ["db", "db-journal"]) == is_used
