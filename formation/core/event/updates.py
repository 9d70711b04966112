"""Events that replace a VM's definition, and that begin and end its trial."""

from __future__ import annotations

from typing import Annotated

import msgspec

from formation.core.event.base import Effect, Event, OpClass, RecordKind, Topic, VmChange, Writer
from formation.core.event.vm_status import HolderEvent
from formation.core.model.workload.trial import REASON_LENGTH_MAX, TrialTimeout
from formation.core.spec import Definition, PortMap

_Number = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]


class VmRedefined(VmChange, frozen=True, kw_only=True):
    """The owner replaces a VM's definition. A VM that should run restarts if necessary, also if it had failed or finished."""

    verb, since = "vm.redefined", "0.2.0"

    definition: Definition
    has_fresh_root: bool = False
    """Whether the files that the guest changed outside its volumes are discarded."""
    trial_timeout_s: TrialTimeout = 0
    """The VM's node reverts the change unless the VM is ready and healthy within this time; 0: it never does."""
    expected_revision: _Number | None = None
    """The event is void unless the spec has this revision."""

    @property
    def container_fields(self) -> tuple[object, ...]:
        """See `Event`."""
        return self.definition.guest.container_fields if self.definition.guest else ()

    @property
    def host_fields(self) -> tuple[object, ...]:
        """See `Event`."""
        return self.definition.guest.host_fields if self.definition.guest else ()

    @property
    def later_fields(self) -> tuple[object, ...]:
        """See `Event`."""
        new, guest = self.definition, self.definition.guest
        return (new.sizing, new.architecture, new.other_images, *(guest.later_fields if guest else ()))


class VmTrialRequested(VmChange, frozen=True, kw_only=True):
    """The owner asks that the VM's next `vm.updated` or `vm.reconfigured` has the trial and the rollback of `vm.redefined`."""

    verb, since = "vm.trial_requested", "0.2.0"

    trial_timeout_s: TrialTimeout


class VmTrialEnded(Event, frozen=True, kw_only=True):
    """The lease holder confirms a VM's new definition, or restores the previous one."""

    verb, topic, record, op_class = "vm.trial_ended", Topic.VM, RecordKind.VM, OpClass.ORDERED
    effect, writer, since = Effect.ORDERED, Writer.NODE, "0.2.0"

    fence: tuple[_Number, _Number]
    revision: _Number
    """The revision that brought the definition."""
    failure: Annotated[str, msgspec.Meta(max_length=REASON_LENGTH_MAX)] = ""
    """Why the definition is reverted; empty: it is confirmed."""
    booted_ms: _Number = 0
    """When the definition was booted; 0: it never was."""


class LocalPortsLeased(HolderEvent, frozen=True, kw_only=True):
    """The VM's ports on the loopback address of its node are reserved. The phase is unchanged."""

    verb, topic, since = "net.local_leased", Topic.NET, "0.2.0"

    local_ports: tuple[PortMap, ...]
