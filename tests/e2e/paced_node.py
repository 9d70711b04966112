"""Runs a node whose background transfers wait for the test, so that they outlast its steps on a machine of any speed.

python paced_node.py FILE PYTHON -m formation ARGUMENT...

FILE has the number of blocks that are to stay missing. What a guest needs is always fetched.
"""

import sys

import trio

from formation.cli.main import run_command_line
from formation.vmm.disks.live_restore.fill import Fill

copy = Fill._copy


async def copy_when_allowed(fill, blocks, numbers):
    is_background = isinstance(numbers, range)
    while is_background and fill.disk.missing_count < int(await trio.Path(sys.argv[1]).read_text()):  # noqa: ASYNC110
        await trio.sleep(0.1)
    return await copy(fill, blocks, numbers)


if __name__ == "__main__":
    Fill._copy = copy_when_allowed
    sys.exit(run_command_line(sys.argv[5:]))
