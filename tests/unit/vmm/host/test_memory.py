"""The host's memory, within the limits of the cgroups around the node."""

import pytest

from formation.core.units import MIB
from formation.vmm.host.memory import read_host_memory

V2 = {
    "memory.max": 2048 * MIB,
    "memory.current": 1800 * MIB,
    "memory.stat": f"active_file {100 * MIB}\ninactive_file {200 * MIB}",
}
V1 = {
    "memory.limit_in_bytes": 2048 * MIB,
    "memory.usage_in_bytes": 1800 * MIB,
    "memory.stat": f"total_active_file {100 * MIB}\ntotal_inactive_file {200 * MIB}",
}


@pytest.mark.parametrize(
    ("own", "group", "files", "expected"),
    [
        ("0::/box/node", "box", V2, (2048, 548)),
        ("0::/", "", V2, (2048, 548)),
        ("4:memory:/box\n3:cpu:/other\n0::/", "memory/box", V1, (2048, 548)),
        ("0::/box", "box", V2 | {"memory.max": "max"}, (8192, 4096)),
        ("0::/system.slice/formation.service", "system.slice/formation.service", V2, (8192, 4096)),
    ],
)
def test_the_tightest_limit_counts(tmp_path, own, group, files, expected):
    texts = {"proc/meminfo": "MemTotal: 8388608 kB\nMemAvailable: 4194304 kB\n", "proc/self/cgroup": own}
    for name, text in (texts | {f"sys/fs/cgroup/{group}/{name}": value for name, value in files.items()}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert read_host_memory(tmp_path) == expected


def test_the_cache_of_zfs_is_available(tmp_path):
    (tmp_path / "proc/spl/kstat/zfs").mkdir(parents=True)
    (tmp_path / "proc/meminfo").write_text("MemTotal: 8388608 kB\nMemAvailable: 102400 kB\n")
    (tmp_path / "proc/spl/kstat/zfs/arcstats").write_text(f"name type data\nc_min 4 {256 * MIB}\nsize 4 {4096 * MIB}\n")
    assert read_host_memory(tmp_path) == (8192, 3940)


def test_this_host_is_readable_and_a_missing_one_is_unknown(tmp_path):
    assert 0 < read_host_memory().available_mib <= read_host_memory().total_mib
    assert read_host_memory(tmp_path) is None
