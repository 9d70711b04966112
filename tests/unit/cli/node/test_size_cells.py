"""Scripts parse the size cells of CSV and piped tables as whole numbers."""

import pytest

from formation.cli.actions.vm_columns import VM_COLUMNS
from formation.cli.node.show import NODE_COLUMNS
from formation.cli.volumes.commands import VOLUME_COLUMNS

SIZING = {"is_cpu_unlimited": True, "is_memory_unlimited": True}
VM = {"spec": {"vcpus": 1, "memory_mib": 128, "disk_gib": 2, "is_root_growing": True, "sizing": SIZING}}
NODE = {"promised": {"vcpus": 1, "cpu_millis": 20}, "capacity": {"vcpus": 4}}


@pytest.mark.parametrize(
    ("columns", "title", "row", "for_people", "for_scripts"),
    [
        (VM_COLUMNS, "CPUS", VM, "auto", "1"),
        (VM_COLUMNS, "MEMORY", VM, "auto", "128MiB"),
        (VM_COLUMNS, "DISK", VM, "auto", "2GiB"),
        (NODE_COLUMNS, "CPUS", NODE, "0.02/4", "1/4"),
        (VOLUME_COLUMNS, "SIZE", {"size_gib": 1, "is_growing": True}, "auto", "1GiB"),
    ],
)
def test_only_a_terminal_shows_flexible_sizes(columns, title, row, for_people, for_scripts):
    (column,) = (each for each in columns if each.title == title)
    assert (column.text(row), column.for_scripts().text(row)) == (for_people, for_scripts)
