"""Broken rules of the product, each with the check that must notice it and a seed with which it does."""

import math
from dataclasses import dataclass

from formation.core.spec.architectures import why_cannot_run


@dataclass(frozen=True)
class Mutation:
    check: str
    seed: int
    changes: dict
    """Name below `formation` -> its replacement."""

    def apply(self, patch):
        for name, value in self.changes.items():
            patch.setattr(f"formation.{name}", value)


async def _do_nothing(*_):
    pass


def _only_the_wrong_one(architectures, labels):
    """Without any rule, an app would still stay on the node that deploys it, which has its architecture."""
    return "" if why_cannot_run(architectures, labels) else "has the right architecture"


MUTATIONS = {
    "never-pruned": Mutation("leaks", 10_000_016, {"vmm.containers.app_guest.AppGuest.remove": _do_nothing}),
    "adoption-restarts": Mutation("alone", 10_000_015, {"vmm.lifecycle.steps.container._is_run_over": lambda *_: True}),
    "no-restart": Mutation("returns", 767, {f"vmm.machine.restart.RESTART_PAUSE_S_{end}": 86400 for end in ("MIN", "MAX")}),
    "no-retention": Mutation("writes", 623, {"vmm.disks.retention.Retention.must_retain": lambda *_: False}),
    "no-restore": Mutation(
        "empty",
        623,
        {
            "vmm.disks.retention.Retention.head_to_restore": lambda *_: None,
            "vmm.disks.retention.Retention.lost_disks": lambda *_: set(),
            "state.view.View.volume_point": lambda *_: None,
        },
    ),
    "leases-never-end": Mutation("once", 1323, {"vmm.leases.Leases._keeps_running": lambda *_: True}),
    "leases-always-end": Mutation("once", 385, {"vmm.leases.Leases._keeps_running": lambda *_: False}),
    "level-falls": Mutation("level", 0, {"state.view.View.proven_level": lambda _: ""}),
    "never-notified": Mutation("notifies", 18, {"node.features.notifications.notices.Reporter.is_leader": False}),
    "damage-ignored": Mutation("repairs", 86, {"vmm.copies.stores.Holding.doubt": lambda _: None}),
    "never-grown": Mutation("grows", 1, {"vmm.disks.growth.device_gib": lambda *_, **__: 0}),
    "never-capped": Mutation("grows", 1, {"vmm.disks.growth.reserved_bytes": lambda *_, **__: 0}),
    "any-architecture": Mutation(
        "architecture",
        47,
        {"vmm.allocator.scoring.why_cannot_run": _only_the_wrong_one, "state.machine.vms.why_cannot_run": lambda *_: ""},
    ),
    "never-unknown": Mutation("reports", 3973, {"node.queries.vms.UNKNOWN_AFTER_S": math.inf}),
}
