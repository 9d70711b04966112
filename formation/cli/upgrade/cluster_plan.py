"""Decides which machines of a cluster to upgrade, in which order, and what each restart puts at risk. Pure.

Followers go first, because the cluster does not depend on them, and among equals those with the fewest VMs: a bad version then
fails where it matters least. Any machine can claim to accept the user's key, so those that are proven to be the user's go
before the others, whose failure cannot hold them up.
"""

from __future__ import annotations

from dataclasses import dataclass

from formation.api.upgrade import UpgradeReport
from formation.core.units import format_duration, format_names
from formation.releases import Capability

# Of apps or voters in one sentence.
NAME_COUNT_MAX = 5
# A fifth of a lease may have passed since its renewal, and a quarter is reserved for the shutdown.
SPARE_LEASE_SHARE = 0.5


@dataclass(frozen=True, slots=True, kw_only=True)
class Machine:
    """A member of the cluster."""

    node_id: str
    name: str
    version: str
    is_voter: bool = False
    is_online: bool = True
    vm_count: int = 0
    is_connected: bool = False
    """The command reaches the others through its node."""
    is_local: bool = False
    """The command runs on it, and needs no node to upgrade it."""
    report: UpgradeReport | None = None
    refusal: str = ""
    """Why an online machine has no report."""

    @property
    def is_proven(self) -> bool:
        """Whether more than the machine's own word says that it is the user's."""
        return self.is_connected or (self.report is not None and self.report["is_owned"])


@dataclass(frozen=True, slots=True, kw_only=True)
class Failover:
    """An app or VM that is shut down, or started elsewhere, if its node cannot renew its lease in time."""

    name: str
    node_id: str
    after_s: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Cluster:
    """The cluster at one moment, as the connected node sees it."""

    machines: tuple[Machine, ...]
    quorum_size: int
    has_quorum: bool = True
    height: int = 0
    failovers: tuple[Failover, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Risk:
    """What depends on a machine while its node restarts."""

    stops_quorum: bool
    failovers: frozenset[Failover]

    def is_within(self, other: Risk) -> bool:
        """Whether a person who has accepted the other risk has accepted this one too."""
        return self.stops_quorum <= other.stops_quorum and self.failovers <= other.failovers


@dataclass(frozen=True, slots=True, kw_only=True)
class Skipped:
    """A machine that cannot be changed from here."""

    machine: Machine
    reason: str
    command: str
    """What to run there."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Each machine is in exactly one of these."""

    steps: tuple[Machine, ...]
    unchanged: tuple[Machine, ...]
    skipped: tuple[Skipped, ...]


def make_plan(cluster: Cluster, digest: str | None) -> Plan:
    """Plan to install the code with this digest, or with None to undo the latest upgrade."""
    skipped = {each.node_id: found for each in cluster.machines if (found := _obstacle(each, is_undo=digest is None))}
    machines = [each for each in cluster.machines if each.node_id not in skipped]
    if digest is None:
        steps = _latest_upgraded(machines)
    else:
        steps = [each for each in machines if each.report is None or each.report["current"]["digest"] != digest]
    return Plan(
        steps=tuple(sorted(steps, key=lambda each: _rank(each, is_undo=digest is None))),
        unchanged=tuple(each for each in machines if each not in steps),
        skipped=tuple(skipped.values()),
    )


def _obstacle(machine: Machine, *, is_undo: bool) -> Skipped | None:
    command = f"formation upgrade {'--undo ' if is_undo else ''}--local"
    managed_by = machine.report["managed_by"] if machine.report else ""
    if managed_by == "apt":
        return Skipped(machine=machine, reason="apt has installed it", command="apt install ./formation_VERSION_ARCH.deb")
    if managed_by == "container":
        return Skipped(machine=machine, reason="it runs in a container", command="replace the container's image")
    if machine.is_local or machine.report is not None:
        return None
    if Capability.REMOTE_UPGRADES.is_absent_from(machine.version):
        reason = f"version {machine.version} cannot be upgraded from another machine"
        return (
            None
            if is_undo
            else Skipped(machine=machine, reason=reason, command=f"git pull && ./bootstrap install && {command}")
        )
    return Skipped(machine=machine, reason=machine.refusal if machine.is_online else "it is offline", command=command)


def _latest_upgraded(machines: list[Machine]) -> list[Machine]:
    """Return those that run the version which was installed last. One that it has not reached must not go back further."""
    reports = [(each, each.report) for each in machines if each.report is not None and each.report["previous"] is not None]
    if not reports:
        return []
    _, latest = max(reports, key=lambda pair: (pair[0].is_proven, pair[1]["switched_ms"]))
    return [each for each, report in reports if report["current"] == latest["current"]]


def _rank(machine: Machine, *, is_undo: bool) -> tuple[bool, bool, bool, bool, int, str]:
    previous = machine.report["previous"] if is_undo and machine.report else None
    ends_forwarding = (
        machine.is_connected and previous is not None and not Capability.REMOTE_UPGRADES.is_in(previous["version"])
    )
    return ends_forwarding, not machine.is_proven, machine.is_voter, machine.is_connected, machine.vm_count, machine.name


def risk_of(cluster: Cluster, machine: Machine) -> Risk:
    """Return what depends on a machine now. Without a quorum, no node can renew a lease."""
    others = sum(each.is_voter and each.is_online for each in cluster.machines if each.node_id != machine.node_id)
    stops_quorum = machine.is_voter and others < cluster.quorum_size
    failovers = frozenset(each for each in cluster.failovers if stops_quorum or each.node_id == machine.node_id)
    return Risk(stops_quorum=stops_quorum, failovers=failovers)


def describe_risk(cluster: Cluster, risk: Risk) -> list[str]:
    """Return a sentence for each part of a machine's risk."""
    sentences = []
    if risk.stops_quorum:
        offline = format_names(
            (each.name for each in cluster.machines if each.is_voter and not each.is_online), count_max=NAME_COUNT_MAX
        )
        cause = f" (offline voters: {offline})" if offline else ""
        sentences.append(f"The cluster has no quorum while its node restarts{cause}, so changes wait.")
    if risk.failovers:
        names = format_names((each.name for each in risk.failovers), count_max=NAME_COUNT_MAX)
        limit = format_duration(min(each.after_s for each in risk.failovers) * SPARE_LEASE_SHARE)
        sentences.append(f"Failover can stop or move {names} if the restart takes more than about {limit}.")
    return sentences
