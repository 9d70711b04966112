"""Keeps `Networks` in sync with the replicated state.

A change only triggers a fresh read of its value. Certified state is sufficient, because a permission that is granted or revoked
slightly early was still signed by its owner.
"""

from __future__ import annotations

from collections.abc import Callable

from formation.core.event import RecordKind
from formation.core.model.vm_networks import DEVICE_INFIX, KEY_PREFIX
from formation.net.config.acl import Networks
from formation.state.service import ChangeFilter, Gap, Level, StateService
from formation.state.view import View
from formation.supervision import TaskStatus

_WANTED = ChangeFilter(
    records=frozenset({RecordKind.VALUE}), levels=frozenset({Level.CERTIFIED, Level.FINAL}), key_prefix=KEY_PREFIX
)


class NetworksFeed:
    """Applies state changes to `Networks`.

    Args:
      on_change: called after each effective change.
    """

    def __init__(self, networks: Networks, state: StateService, *, on_change: Callable[[], None]) -> None:
        self.networks = networks
        self._state = state
        self._on_change = on_change

    async def run(self, *, task_status: TaskStatus[None]) -> None:
        """Follow changes until cancelled. Reports started after the initial load."""
        position = self._state.status().position
        self._take_all()
        task_status.started(None)
        async for change in self._state.changes(since=position, wanted=_WANTED):
            if isinstance(change, Gap):
                self._take_all()
            else:
                self._take(change.object_id)

    def _take(self, value_id: str) -> None:
        account, _, key = value_id.partition("/")
        record = self._state.view.value(account, key)
        # A device gets its IPv4 address when its unchanged entry becomes final.
        if self.networks.put(value_id, None if record is None else record.value) or DEVICE_INFIX in key:
            self._on_change()

    def _take_all(self) -> None:
        there = {f"{each.account}/{each.key}": each.value for each in self._state.view.values_below(KEY_PREFIX)}
        news = [self.networks.put(value_id, there.get(value_id)) for value_id in {*there, *self.networks.known()}]
        if any(news):
            self._on_change()


def read_networks(view: View) -> Networks:
    """Return a snapshot of all accounts' network settings."""
    networks = Networks()
    for each in view.values_below(KEY_PREFIX):
        networks.put(f"{each.account}/{each.key}", each.value)
    return networks
