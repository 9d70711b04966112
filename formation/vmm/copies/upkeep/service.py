"""Runs the background work on stored points."""

from __future__ import annotations

from collections.abc import Mapping

import trio

from formation.supervision import supervise
from formation.vmm.copies.context import CopyContext
from formation.vmm.copies.holder import Holder
from formation.vmm.copies.stores import Stores
from formation.vmm.copies.transfer import Transfer
from formation.vmm.copies.upkeep.repair import Repair
from formation.vmm.copies.upkeep.sampler import Sampler
from formation.vmm.copies.upkeep.scrub import Scrubber
from formation.vmm.copies.upkeep.succession import Succession


class Upkeep:
    """Repairs, scrubs, samples and replaces copies."""

    def __init__(self, context: CopyContext, stores: Stores, transfer: Transfer, holder: Holder) -> None:
        self.scrubber = Scrubber(context, stores)
        self._repair = Repair(context, stores, transfer, holder)
        self._succession = Succession(context, suspects=self.suspects)
        self._sampler = Sampler(context, transfer, is_in_charge=self._succession.is_in_charge)

    def suspects(self, set_id: str) -> Mapping[str, str]:
        """Return a set's holders that failed their samples, each with a phrase that follows its name."""
        return self._sampler.suspects(set_id)

    async def run(self) -> None:
        """Run until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(supervise, "repair of copies", self._repair.run)
            nursery.start_soon(supervise, "scrubbing of copies", self.scrubber.run)
            nursery.start_soon(supervise, "sampling of copies", self._sampler.run)
            nursery.start_soon(supervise, "choice of copy holders", self._succession.run)
