"""`formation state repair`: makes a stopped node's damaged or lost store usable again. See docs/reference/operations.md."""

from __future__ import annotations

import fcntl
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import partial
from pathlib import Path

import structlog

from formation.core.crypto.keys import KeyPair, read_key_file
from formation.core.errors import ConflictError, DeniedError, FormationError, HostError
from formation.core.files.atomic_write import disk_errors
from formation.core.files.departure import DEPARTURE_FILE_NAME
from formation.core.ids import NodeId
from formation.core.manifest import Manifest, read_manifest
from formation.core.model.recovered import manifest_in_force, state_folder
from formation.core.units import format_count
from formation.node.features.cluster.recovery_store import check_may_found, founder_seat, successor_of, switch_to
from formation.node.identity import KEY_FILE_NAME
from formation.node.settings import NodeSettings
from formation.state.repair.plan import Plan, plan_repair
from formation.state.repair.remainder import Remainder
from formation.state.replica.replica import Replica, empty_replica
from formation.state.store.disk import DiskStore
from formation.state.store.interface import DamagedStoreError, DiskFullError
from formation.state.store.replacement import damaged_stores, finish_replacement, is_lost, replace_store
from formation.state.store.salvage import Salvage, salvage
from formation.state.succession import initial_state
from formation.state.sync.rejoin import met_peers
from formation.vmm.ledger import Ledger

# Each repair keeps 64 MiB or more. A disk that causes this many needs its operator.
UNATTENDED_COUNT_MAX = 3
# Lines in each list of a report.
LINE_COUNT_MAX = 40

log = structlog.get_logger(__name__)


class Action(StrEnum):
    """What a repair does."""

    NONE = "none"
    RESTORE = "restore"
    """The store is rebuilt from its own files, which hold everything despite the damage."""
    REJOIN = "rejoin"
    """The node will fetch what it lacks from the members."""
    FOUND = "found"
    """The node creates a successor cluster from the state that is still readable."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """The result of a repair."""

    action: Action
    height: int = 0
    """The state was readable up to this consensus height."""
    damage: tuple[str, ...] = ()
    lost: tuple[str, ...] = ()
    members: tuple[str, ...] = ()
    """The names of the other members."""
    kept_in: str = ""
    """The damaged files are kept in this directory."""


class StateRepair:
    """Checks and repairs a node's state store. `has_run` is evidence from outside the data directory that a store existed."""

    def __init__(self, settings: NodeSettings, manifest: Manifest, key: KeyPair, *, has_run: bool = False) -> None:
        self.manifest, self.key = manifest, key
        self._name, self._data_dir, self._has_run = settings.name, settings.data_dir, has_run
        self._folder = state_folder(settings.data_dir, manifest)

    @classmethod
    def of(cls, settings: NodeSettings, *, has_run: bool) -> StateRepair:
        """Read the node's manifest and key. Raises FormationError if one is missing or invalid."""
        manifest = read_manifest(manifest_in_force(settings.manifest, settings.data_dir))
        return cls(settings, manifest, read_key_file(settings.data_dir / KEY_FILE_NAME), has_run=has_run)

    def check_present(self) -> None:
        """Raise DamagedStoreError if opening the store would start a second history, or undo a repair."""
        with disk_errors(self._folder):
            if self._folder.with_suffix(".repaired").exists():
                raise DamagedStoreError(f"the repair of the state store {self._folder} was interrupted")
            if is_lost(self._folder, self._data_dir, has_run=self._has_run):
                raise DamagedStoreError(
                    f"state store {self._folder} has no database, although this node has run before",
                    hint="if its disk is not mounted, mount it; otherwise run: formation state repair",
                )

    def run(self, *, now_ms: int, is_alone: bool = False, is_dry_run: bool = False) -> Report:
        """Repair the store. Blocks. After an error or a crash, call it again.

        Args:
          is_alone: do not wait for other members.

        Raises:
          ConflictError: the node is running.
          HostError: the disk fails or is full.
        """
        with self._locked():
            if not is_dry_run:
                finish_replacement(self._folder)
            if not (self._folder / "state.db").exists() and not is_lost(self._folder, self._data_dir, has_run=self._has_run):
                return Report(action=Action.NONE)
            salvaged, plan = self._examine()
            if plan.abstention is None:
                return self._replace(salvaged, plan, is_dry_run=is_dry_run)
            # The readable state may be older than a member's admission.
            may_be_alone = (
                not self._members(plan.replica) and not met_peers(self._data_dir, self.key.node_id) and not salvaged.is_complete
            )
            rejoining = self._replace(salvaged, plan, is_dry_run=True)
            if is_alone or may_be_alone:
                has_start = salvaged.checkpoint is not None or bool(salvaged.records)
                remainder = Remainder(plan)
                if is_alone or (has_start and plan.replica.state.height and not self._members(plan.replica)):
                    return self._found_successor(salvaged, plan, remainder, now_ms=now_ms, is_dry_run=is_dry_run)
            return replace(rejoining, kept_in=self._replace(salvaged, plan, is_dry_run=is_dry_run).kept_in)

    def run_unattended(self) -> bool:
        """Repair the store if that loses nothing, not even a vote. Return whether it did."""
        try:
            with self._locked():
                if self._folder.with_suffix(".repaired").exists():
                    finish_replacement(self._folder)
                    return True
                if len(damaged_stores(self._folder)) >= UNATTENDED_COUNT_MAX:
                    return False
                salvaged, plan = self._examine()
                if not salvaged.findings or not (salvaged.is_complete or plan.replica.voter is None):
                    return False
                report = self._replace(salvaged, plan, is_dry_run=False)
        except FormationError as exc:
            log.warning("state.not_repaired", reason=exc.message, hint=exc.hint)
            return False
        log.warning("state.store_repaired", what="; ".join(report.damage), kept_in=report.kept_in)
        return True

    @contextmanager
    def _locked(self) -> Iterator[None]:
        with disk_errors(self._folder):
            if self._folder.exists() and self._folder.stat().st_uid != os.geteuid():
                raise DeniedError(f"another user owns {self._folder}", hint="run the command as the user that runs the node")
            with (self._data_dir / "lock").open("ab") as lock:
                try:
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                except BlockingIOError as exc:
                    raise ConflictError(
                        f"cannot repair the state while a node is running in {self._data_dir}",
                        hint="stop it first, as with systemctl stop formation; its VMs keep running",
                    ) from exc
                yield

    def _examine(self) -> tuple[Salvage, Plan]:
        salvaged = salvage(self._folder, self.manifest.network_id)
        if not salvaged.findings:
            # The node rejects some oddities that lose nothing, such as a misnamed segment.
            store = DiskStore(self._folder)
            try:
                store.open(self.manifest.network_id)
            except DiskFullError:
                raise
            except HostError as exc:
                salvaged.findings.append(exc.message)
            store.close()
        peers = met_peers(self._data_dir, self.key.node_id)
        return salvaged, plan_repair(salvaged, partial(empty_replica, self.manifest, self.key), peers=peers)

    def _replace(self, salvaged: Salvage, plan: Plan, *, is_dry_run: bool) -> Report:
        kept, state = None, plan.replica.state
        if salvaged.findings and not is_dry_run:
            network_id = self.manifest.network_id
            kept = replace_store(self._folder, network_id, meta=plan.meta, buckets=plan.buckets, records=plan.records)
        if plan.abstention is None:
            return self._report(Action.RESTORE if salvaged.findings else Action.NONE, salvaged, plan, [], kept)
        part = f"the changes after {_when(state.time_ms)}" if state.height else "the whole state"
        return self._report(Action.REJOIN, salvaged, plan, [f"this node's copy of {part}"], kept)

    def _found_successor(self, salvaged: Salvage, plan: Plan, remainder: Remainder, *, now_ms: int, is_dry_run: bool) -> Report:
        assert plan.abstention is not None
        replica, old, key = plan.replica, self.manifest, self.key
        check_may_found(old, replica, key)
        lost = [
            *_losses(remainder, replica, has_end=salvaged.has_end and not salvaged.is_complete),
            *self._unknown_vms(replica),
        ]
        report = self._report(Action.FOUND, salvaged, plan, lost, self._folder if self._folder.exists() else None)
        if not is_dry_run:
            seat, own = founder_seat(replica, key, name=self._name), replica.view.node(key.node_id)
            last = remainder.last_state(
                height_min=max(plan.abstention.height, old.predecessor.height if old.predecessor else 0)
            )
            initial = initial_state(last, founder=seat, survivors=self._members(replica))
            known = [old.addresses_of(voter) for voter in old.voters if voter.node_id == key.node_id]
            addresses = known[0] if known else () if own is None else own.addresses
            switch_to(successor_of(old, initial, key=key, seat=seat, addresses=addresses, now_ms=now_ms), self._data_dir)
        return report

    def _report(self, action: Action, salvaged: Salvage, plan: Plan, lost: list[str], kept: Path | None) -> Report:
        return Report(
            action=action,
            height=plan.replica.state.height,
            damage=_limited(salvaged.findings),
            lost=_limited(lost),
            members=_limited(sorted(_name_of(plan.replica, each) for each in self._members(plan.replica))),
            kept_in=str(kept or ""),
        )

    def _members(self, replica: Replica) -> set[NodeId]:
        return set(map(NodeId, replica.view.member_ids())) - {self.key.node_id}

    def _unknown_vms(self, replica: Replica) -> Iterator[str]:
        with suppress(FormationError):
            ledger, view = Ledger(self._data_dir / "vms"), replica.view
            for vm_id in ledger.vm_ids():
                if (held := ledger.get(vm_id)) and view.vm(vm_id) is None and not view.vm_is_deleted(vm_id):
                    yield f"the definition of VM {held.name}; its disks are kept: formation disk list"


def check_store(settings: NodeSettings, *, has_run: bool) -> None:
    """Check the store before a node starts. Raises DamagedStoreError if it is lost, or if its repair was interrupted."""
    if os.path.exists(settings.data_dir / KEY_FILE_NAME) and not os.path.exists(settings.data_dir / DEPARTURE_FILE_NAME):
        StateRepair.of(settings, has_run=has_run).check_present()


def repair_after(error: BaseException, settings: NodeSettings) -> bool:
    """Try an unattended repair if a damaged store stopped the node. Return whether the node can start again."""
    return isinstance(error, DamagedStoreError) and StateRepair.of(settings, has_run=True).run_unattended()


def _losses(remainder: Remainder, replica: Replica, *, has_end: bool) -> Iterator[str]:
    if not has_end:
        yield f"any change after {_when(replica.state.time_ms)}" if replica.state.height else "the whole state"
    for gap in remainder.gaps:
        period = f"between {_when(gap.after_ms)} and {_when(gap.before_ms)}"
        if gap.author is None:
            yield f"the order of the changes {period}, and possibly some of them"
        else:
            yield f"{format_count(gap.block_count, 'block')} of changes that {_name_of(replica, gap.author)} wrote {period}"
    for op, why in remainder.void:
        yield f"{op.verb} of {op.object_id}, which is readable but void: {why}"


def _name_of(replica: Replica, node_id: NodeId) -> str:
    return node_id if (node := replica.view.node(node_id)) is None else node.name


def _when(at_ms: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(at_ms / 1000)) if at_ms else "the founding"


def _limited(lines: list[str]) -> tuple[str, ...]:
    more_count = len(lines) - LINE_COUNT_MAX
    return (*lines[:LINE_COUNT_MAX], *([f"and {more_count} more"] if more_count > 0 else []))
