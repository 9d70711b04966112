"""The copy service, which builds its parts and runs their tasks."""

from __future__ import annotations

import structlog
import trio

from formation.core.own_names import own_name
from formation.core.spec import Desired
from formation.supervision import supervise
from formation.vmm.copies.context import CopyContext
from formation.vmm.copies.holder import Holder
from formation.vmm.copies.keys import Keys
from formation.vmm.copies.needs import report_needs
from formation.vmm.copies.restorer import Restorer
from formation.vmm.copies.runner.copier import Copier
from formation.vmm.copies.standby import Standby
from formation.vmm.copies.stores import Stores
from formation.vmm.copies.transfer import Transfer
from formation.vmm.copies.upkeep.service import Upkeep

log = structlog.get_logger(__name__)


class Copies:
    """Takes points of the local VMs, and holds and restores the points of any VM."""

    def __init__(self, context: CopyContext, stores: Stores) -> None:
        self.context = context
        self.live = context.live
        self.keys = Keys(context)
        self.stores = stores
        self.transfer = Transfer(context, self.stores)
        self.holder = Holder(context, self.stores, self.transfer, local_keys=self.keys.local)
        self.standby = Standby(context, self.stores, self.keys)
        self.restorer = Restorer(context, stores=self.stores, transfer=self.transfer, keys=self.keys, standby=self.standby)
        self.upkeep = Upkeep(context, self.stores, self.transfer, self.holder)
        self.copier = Copier(context, stores=self.stores, transfer=self.transfer, keys=self.keys, suspects=self.upkeep.suspects)

    async def run(self) -> None:
        """Run until cancelled. Call it after the running VMs have been adopted."""
        try:
            await self._run()
        finally:
            self._warn_of_waiting_guests()

    def _warn_of_waiting_guests(self) -> None:
        """Guests outlive their node, but one with an incomplete disk reads and writes it through this process."""
        for vm_id in self.context.ledger.vm_ids():
            record = self.context.state.view.vm(vm_id)
            if record is not None and record.spec.desired is Desired.RUNNING and self.live.progress_of(vm_id) is not None:
                fix = "start the node again; until then, a shutdown of this machine is a power cut for it"
                log.warning("vm.stalls_without_node", vm=own_name(record.spec.name), why="its data is still arriving", fix=fix)

    async def _run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(supervise, "keys of copies", self.keys.run)
            nursery.start_soon(supervise, "restore clean-up", self.restorer.run)
            nursery.start_soon(self.live.run)
            nursery.start_soon(supervise, "points in use", report_needs, self.context)
            nursery.start_soon(supervise, "standby disks", self.standby.follow)
            nursery.start_soon(supervise, "removal of standby disks", self.standby.trim)
            nursery.start_soon(self.upkeep.run)
            nursery.start_soon(supervise, "copies", self.copier.run)
