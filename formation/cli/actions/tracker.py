"""Tracks the progress of an intent about a VM, from events and polls. Pure: `now_s` is any monotonic clock.

Events supply the progress steps. The polled VM record decides the outcome, because an event may come from a node that has lost
the placement, and an unreachable node sends no events at all. A terminal event decides the outcome only if the record has not
caught up with it after `CONFIRM_S`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Any

from formation.api.vms import ShownVm
from formation.client.intents import ABSENCE_S_MAX
from formation.client.vms.condition import ENDED_PHASES, Standing, failure_of, reason_of, schedule_of, standing_of
from formation.core.errors import ConflictError, FormationError, NotFoundError, QuorumError, UnavailableError
from formation.core.own_names import own_name
from formation.core.units import format_duration, format_endpoint, format_size

# The record shows certified state, which trails an event by one round trip to the voters and one disk write.
CONFIRM_S = 5.0
# A VM's phase is unknown once its node misses heartbeats. This gives the node time to return before the command fails.
UNKNOWN_S = 20.0
# Limits the waiting reasons shown, which change as other VMs come and go.
REMARK_COUNT_MAX = 5
# One request causes about ten events, so anything beyond this is noise.
STEP_COUNT_MAX = 200


class Goal(Enum):
    """What the command waits for."""

    RUNNING = "running"
    PAUSED = "paused"
    STOPPED = "stopped"
    GONE = "gone"


@dataclass(frozen=True, slots=True)
class Step:
    """One line of progress."""

    name: str
    """A stable name for scripts: the event's verb, or `accepted`."""
    text: str
    elapsed_s: float
    """Time since the previous step."""
    is_bad: bool = False


@dataclass(slots=True)
class IntentTracker:
    """The progress and outcome of one intent."""

    goal: Goal
    vm_id: str
    label: str
    """The VM's name in messages."""
    generation: int
    started_s: float
    node_names: Mapping[str, str] = field(default_factory=dict)
    reported_text: Callable[[str], str] = str
    """Puts the owner's names into a reason that the VM's node has reported."""
    steps: list[Step] = field(default_factory=list)
    vm: ShownVm | None = None
    """The VM's record from the last poll."""
    is_done: bool = False
    failure: FormationError | None = None
    is_placed: bool = True
    """Whether the VM may already be placed on a node."""
    is_accepted: bool = False
    needs_poll: bool = False
    """A terminal event arrived, so poll soon."""
    must_poll: bool = False
    """The terminal event is certified, so poll now."""
    waiting_for: str = "the cluster to accept the request"
    _pending: str = ""
    """Why the VM is not placed, according to the last poll."""
    _is_lasting: bool = False
    """Whether the previous poll gave the same reason."""
    _remarks: list[str] = field(default_factory=list)
    _last_step_s: float = 0.0
    _seen: set[tuple[str, str, int, str]] = field(default_factory=set)
    _ending: tuple[str, str, float] | None = None
    _unknown_since_s: float | None = None
    _absent_since_s: float | None = None
    _missing_since_s: float | None = None

    def __post_init__(self) -> None:
        """Measure the first step from the start."""
        self._last_step_s = self.started_s

    @property
    def is_over(self) -> bool:
        """Whether the intent has succeeded or failed."""
        return self.is_done or self.failure is not None

    @property
    def misses_event(self) -> bool:
        """Whether a poll showed the outcome before its event arrived."""
        return self._ending is None and self.vm is not None and self.vm["phase"] in (self.goal.value, "failed")

    def on_accepted(self, now_s: float) -> tuple[Step, ...]:
        """Record that the intent is certified. Return the step to show, the first time only."""
        if self.is_accepted:
            return ()
        self.is_accepted = True
        is_at_home = self.goal is Goal.RUNNING and self.is_placed
        self.waiting_for = "its node to fetch the image and start it" if is_at_home else _WAITING_FIRST[self.goal]
        if self.goal is Goal.GONE and not self.is_placed:
            # Accepting the intent is all it takes to delete a VM that is not placed.
            self.is_done = True
        return (self._step("accepted", "accepted by the cluster", now_s),)

    def on_event(self, event: Mapping[str, Any], now_s: float) -> tuple[Step, ...]:
        """Process an event about this VM, and return any new steps to show."""
        verb, fields = str(event.get("verb", "")), event.get("fields") or {}
        if not isinstance(fields, Mapping) or event.get("void"):
            return ()
        generation = fields.get("generation", self.generation)
        number = generation if isinstance(generation, int) else 0
        if self._ending is not None and verb == self._ending[0] and event.get("level") == "certified":
            self.must_poll = True
        if fields.get("reason"):
            fields = {**fields, "reason": self.reported_text(str(fields["reason"]))}
        key = (verb, str(event.get("node_id", "")), number, str(fields.get("reason", "")))
        if key in self._seen or len(self.steps) >= STEP_COUNT_MAX or number < self.generation:
            return ()
        self._seen.add(key)
        text = self._describe(verb, event, fields)
        # A node acts only on a certified intent, so it is accepted even if that response has not reached us yet.
        before = self.on_accepted(now_s) if text else ()
        self._note_ending(verb, fields, now_s)
        return (*before, self._step(verb, text, now_s, is_bad=verb == "vm.failed")) if text else before

    def on_poll(self, vm: ShownVm | None, now_s: float) -> None:
        """Process a poll result; `vm` is None if the VM does not exist."""
        self.needs_poll = self.must_poll = False
        if vm is None:
            self._check_missing_vm(now_s)
            self._check_terminal_event(now_s)
            return
        self._missing_since_s = None
        self.vm, phase, reason = vm, vm["phase"], self.reported_text(reason_of(vm))
        before, self._pending = self._pending, reason if phase == "pending" else ""
        self._is_lasting = self._pending != "" and self._pending == before
        is_current = vm["status"]["generation"] >= self.generation
        if phase == "unknown":
            self._check_unreachable(reason, now_s)
            return
        self._unknown_since_s = None
        standing = self._standing(vm) if is_current else Standing.AWAITED
        if standing is Standing.REACHED:
            self.is_done = True
        elif standing is Standing.FAILED:
            self._fail(reason)
        elif standing is Standing.FAILING:
            hint = f"formation vm logs {self.label}   or: formation vm stop {self.label}"
            self.failure = FormationError(failure_of(vm), hint=hint)
        elif self.goal is Goal.PAUSED and is_current and phase in ("running", "stopped"):
            self.failure = ConflictError(
                f"{own_name(self.label)} is {phase}, not paused: {reason or 'its node gave no reason'}",
                hint=f"formation vm show {self.label}",
            )
        else:
            if reason:
                self.waiting_for = f"a node that can take it ({reason})" if phase == "pending" else f"it, {phase}: {reason}"
            self._check_terminal_event(now_s)

    def pending_remark(self) -> str:
        """Return why the VM is not placed, once per reason and only after two polls agree; otherwise an empty string."""
        text = f"not placed yet: {self._pending}"
        if not self._is_lasting or text in self._remarks or len(self._remarks) >= REMARK_COUNT_MAX:
            return ""
        self._remarks.append(text)
        return text

    def on_disconnect(self, error: FormationError, now_s: float) -> str:
        """Record that the node is unreachable. Return a message to show, or an empty string."""
        if self._absent_since_s is None:
            self._absent_since_s = now_s
            return "the node is not responding, retrying" if self.is_accepted else ""
        if self.is_accepted and now_s - self._absent_since_s > ABSENCE_S_MAX:
            self.failure = UnavailableError(
                f"{error.message}; the request for {own_name(self.label)} continues in the cluster",
                hint=f"when a node is reachable: formation vm show {self.vm_id}",
            )
        return ""

    def on_reconnect(self) -> str:
        """Record that the node is reachable. Return a message to show, or an empty string."""
        was_absent, self._absent_since_s = self._absent_since_s is not None, None
        return "reconnected to the node" if was_absent and self.is_accepted else ""

    def on_rejected(self, error: FormationError) -> None:
        """Record that the intent was rejected, or that its submission had an unknown result."""
        self.failure = error
        if isinstance(error, UnavailableError):
            self.failure = UnavailableError(
                f"{error.message} (it is not known whether {own_name(self.label)} was accepted)",
                hint=f"{error.hint}   then: formation vm show {self.vm_id}",
            )

    def on_timeout(self, timeout_s: float) -> None:
        """Record that the timeout has expired."""
        self.failure = QuorumError(
            f"{own_name(self.label)} is not {self.goal.value} after {format_duration(timeout_s)}: "
            f"still waiting for {self.waiting_for}",
            hint=f"the cluster keeps trying: formation vm show {self.label}",
        )

    def _standing(self, vm: ShownVm) -> Standing:
        if self.goal is Goal.GONE:
            # Only an event shows that its node has cleaned up.
            return Standing.AWAITED
        if self.goal is Goal.RUNNING and _has_started_job(vm):
            return Standing.REACHED
        return standing_of(vm, self.goal.value)

    def _check_terminal_event(self, now_s: float) -> None:
        if self._ending is None:
            return
        verb, reason, since_s = self._ending
        self.needs_poll = True
        if verb == "vm.gone":
            self.is_done = True
        elif now_s - since_s >= CONFIRM_S:
            if verb == "vm.failed":
                self._fail(reason)
            else:
                self.is_done = True

    def _check_missing_vm(self, now_s: float) -> None:
        # A node that just restarted may still be missing certificates, so trust its "not found" only after a delay.
        if self._missing_since_s is None:
            self._missing_since_s = now_s
        if self.goal is not Goal.GONE and now_s - self._missing_since_s >= CONFIRM_S:
            self.failure = NotFoundError(f"{own_name(self.label)} was deleted during the wait", hint="formation vm list")

    def _check_unreachable(self, reason: str, now_s: float) -> None:
        if self._unknown_since_s is None:
            self._unknown_since_s = now_s
        self.waiting_for = f"its node to respond ({reason or 'it is unreachable'})"
        if now_s - self._unknown_since_s >= UNKNOWN_S:
            self.failure = FormationError(
                f"the state of {own_name(self.label)} is unknown: {reason or 'its node is unreachable'}",
                hint=f"it may return with its node: formation vm show {self.label}; or create another VM",
            )

    def _note_ending(self, verb: str, fields: Mapping[str, Any], now_s: float) -> None:
        ending = _ENDING[self.goal]
        if verb == ending or (verb == "vm.failed" and self.goal is not Goal.GONE):
            self._ending = (verb, str(fields.get("reason", "")), now_s)
            self.needs_poll = True
            self.waiting_for = "the cluster to confirm it"
            if verb == "vm.gone":
                self.is_done = True
        elif verb == "vm.stopped":
            # A scheduled job rests in this phase once it has a node.
            self.needs_poll = True
        elif verb in _WAITING_AFTER:
            self._ending = None
            self.waiting_for = _WAITING_AFTER[verb]

    def _fail(self, reason: str) -> None:
        self.failure = FormationError(
            f"{own_name(self.label)} failed: {reason or 'its node gave no reason'}",
            hint=f"formation vm logs {self.label}   then: formation vm start {self.label}",
        )

    def _step(self, name: str, text: str, now_s: float, *, is_bad: bool = False) -> Step:
        step = Step(name, text, max(0.0, now_s - self._last_step_s), is_bad)
        self._last_step_s = now_s
        self.steps.append(step)
        return step

    def _describe(self, verb: str, event: Mapping[str, Any], fields: Mapping[str, Any]) -> str:
        node = self._node(str(fields.get("node_id") or event.get("node_id", "")))
        match verb:
            case "vm.scheduled":
                return f"waiting on {node}: {fields['reason']}" if fields.get("reason") else f"placed on {node}"
            case "image.ready":
                if fields.get("cached"):
                    return f"image is already on {node}"
                source, size_bytes = self._node(str(fields.get("pulled_from", ""))), fields.get("pulled_bytes")
                return f"image pulled from {source} ({format_size(size_bytes if isinstance(size_bytes, int) else 0)})"
            case "net.leased":
                return ": ".join(filter(None, ("network attached", ", ".join(port_texts(fields)))))
            case "vm.created":
                return f"machine created ({fields.get('hypervisor', '')})"
            case "vm.booted":
                return str(fields.get("reason") or "guest is booting")
            case "vm.ready":
                return f"guest is ready: {fields['reason']}" if fields.get("reason") else "guest is ready"
            case "vm.moving":
                return f"migrating to {self._node(str(fields.get('to_node', '')))}"
            case "vm.moved":
                return f"live-migrated from {self._node(str(fields.get('from_node', '')))}"
            case "vm.failed":
                return f"failed: {fields.get('reason') or 'no reason given'}"
            case "vm.paused":
                return "guest is paused"
            case "vm.stopping":
                return f"guest is shutting down: {fields['reason']}" if fields.get("reason") else "guest is shutting down"
            case "vm.stopped":
                # Only a job rests in this phase when it is started.
                return str(fields.get("reason") or f"idle on {node}") if self.goal is Goal.RUNNING else "stopped"
            case "vm.gone":
                return f"removed from {self._node(str(event.get('node_id', '')))}"
        return ""

    def _node(self, node_id: str) -> str:
        return self.node_names.get(node_id) or short_id(node_id) or "a node"


_ENDING = {Goal.RUNNING: "vm.ready", Goal.PAUSED: "vm.paused", Goal.STOPPED: "vm.stopped", Goal.GONE: "vm.gone"}
_WAITING_FIRST = {
    Goal.RUNNING: "a node to take it",
    Goal.PAUSED: "its node to pause it",
    Goal.STOPPED: "the guest to shut down",
    Goal.GONE: "its node to clean up",
}
_WAITING_AFTER = {
    "vm.claimed": "the placement to be final",
    "vm.scheduled": "the image",
    "image.ready": "the network",
    "net.leased": "the machine",
    "vm.created": "the guest to boot",
    "vm.booted": "the guest to report that it is ready",
    "vm.stopping": "the guest to shut down",
}


def _has_started_job(vm: ShownVm) -> bool:
    """Whether a VM is a job that waits for its next tick, or has already run to its end."""
    is_at_rest = bool(vm["spec"].get("job")) and vm["phase"] in ENDED_PHASES
    return is_at_rest and (vm["status"].get("exit_status") is not None or bool(schedule_of(vm)))


def short_id(identity: str) -> str:
    """Shorten an id for a table. A node id keeps its last eight characters, because all node ids share a prefix."""
    if identity.startswith("12D3Koo"):
        return "…" + identity[-8:]
    if identity.startswith("sha256:"):
        return identity[7:19]
    return identity


def port_endpoints(status: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return (`127.0.0.1:40123`, `80/tcp`) for each port in a VM's status or an event's fields, the public ones first."""
    return [
        (format_endpoint(address, port[2]), f"{port[0]}/{port[1]}")
        for key, address in (("ports", str(status.get("address") or "")), ("local_ports", "127.0.0.1"))
        for port in status.get(key) or ()
        if isinstance(port, list | tuple) and len(port) == 3
    ]


def port_texts(vm: Mapping[str, Any]) -> list[str]:
    """Format each published port of a VM or an event as `127.0.0.1:40123->80/tcp`."""
    return [f"{endpoint}->{guest}" for endpoint, guest in port_endpoints(vm.get("status") or vm)]
