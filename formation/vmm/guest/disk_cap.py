"""Caps the data on a running guest's file systems, below their size and reversibly.

ext4 gives nobody the blocks that `reserved_clusters` counts, not even root, and `df` does not show them as free. The script
uses the runtime's busybox, which the guests of every release have. Source: Documentation/ABI/testing/sysfs-fs-ext4 in Linux.
"""

from __future__ import annotations

from collections.abc import Mapping

from formation.backup.ext4.space import BLOCK_SIZE_BYTES, KERNEL_RESERVE_BLOCKS
from formation.core.spec import ROOT_DISK
from formation.pack.guest import BUSYBOX_PROGRAM

# The arguments are pairs of a disk's name and a number of blocks. It fails unless all of those disks are mounted.
_SCRIPT = f"""
left=$(($# / 2))
while [ $# -gt 0 ]; do
    for mounted in /sys/fs/ext4/vd*; do
        [ -d $mounted ] || continue
        device=${{mounted##*/}} serial={ROOT_DISK}
        [ $device = vda ] || read -r serial </sys/block/$device/serial
        [ "$serial" = "$1" ] && echo $2 >$mounted/reserved_clusters && left=$((left - 1))
    done
    # On the host, /dev/vdN is the loop device N.
    if device=$("{BUSYBOX_PROGRAM}" readlink "/dev/serials/$1"); then
        echo $2 >/sys/fs/ext4/loop${{device#/dev/vd}}/reserved_clusters && left=$((left - 1))
    fi
    shift 2
done
[ $left = 0 ]
"""
CAP = (BUSYBOX_PROGRAM, "sh", "-c", _SCRIPT, "cap")


def cap_program(reserved_bytes: Mapping[str, int]) -> tuple[str, ...]:
    """Return the program that keeps this much of each disk empty, by name."""
    blocks = {name: KERNEL_RESERVE_BLOCKS + size_bytes // BLOCK_SIZE_BYTES for name, size_bytes in reserved_bytes.items()}
    return (*CAP, *(str(part) for pair in blocks.items() for part in pair))
