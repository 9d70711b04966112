"""The copy service, which builds its parts and runs their tasks."""

from __future__ import annotations

import trio

from formation.vmm.copies.context import CopyContext
from formation.vmm.copies.keys import Keys


class Copies:
    """Takes points of the local VMs, and holds and restores the points of any VM."""

    def __init__(self, context: CopyContext) -> None:
        self.context = context
        self.keys = Keys(context)

    async def run(self) -> None:
        """Run until cancelled. Call it after the running VMs have been adopted."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.keys.run)
