"""The part of `formation recover` that starts from the surviving machines: the cluster's quorum, and the apps that it knows."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial

from formation.api.cluster import GET_VOTERS, PING_PEER, RECOVER_CLUSTER, RecoveryPlan
from formation.api.node import GET_STATUS, LIST_NODES, UNKNOWN_AFTER_S, Trouble
from formation.apps.engine.origins import origins_of_volumes
from formation.apps.engine.progress import Reporter
from formation.apps.recovery.outcome import Shortfall
from formation.apps.recovery.saved_home import SavedHome
from formation.apps.recovery.stranded_apps import AppRecovery
from formation.client.backups.targets import Targets
from formation.client.intents import Account, now_ms
from formation.client.node import Client
from formation.client.polling import poll
from formation.client.stranded import Stranded
from formation.client.successor import admission_text, effect_of, node_names, wait_for_restart
from formation.core.errors import ConflictError, UnavailableError
from formation.core.own_names import own_name, own_volume

RESTART_TIMEOUT_S = 300.0
START_TIMEOUT_S = 600.0
NOTICE_TIMEOUT_S = 90.0
NOTICE_POLL_S = 1.0
# A backup could save little more than such a copy.
RECENT_COPY_MS = 600_000


def wait_until_losses_are_noticed(api: Client) -> list[str]:
    """Return any warnings. A machine without power closes no connection, so the node believes in it until a timeout."""
    present = {api.fetch(GET_STATUS)["node"]["id"]}
    for nodes in poll(partial(api.fetch, LIST_NODES), timeout_s=NOTICE_TIMEOUT_S, interval_s=NOTICE_POLL_S):
        trusted = {node["node_id"]: node["name"] for node in nodes if node["silent_s"] <= UNKNOWN_AFTER_S}
        present |= {node_id for node_id in trusted.keys() - present if _responds(api, node_id)}
        if not (doubtful := [name for node_id, name in trusted.items() if node_id not in present]):
            return []
    return [f"{', '.join(doubtful)} is connected, but does not respond; to recover its apps, switch it off"]


def _responds(api: Client, node_id: str) -> bool:
    try:
        api.post(PING_PEER, node_id, body={})
    except UnavailableError:
        return False
    return True


class LostMachines:
    """Make it after `wait_until_losses_are_noticed`. That changes nothing."""

    def __init__(self, account: Account, saved: SavedHome | None, *, may_grant_access: bool, timeout_s: float | None) -> None:
        self._account, self._api, self._timeout_s = account, account.api, timeout_s
        self._new_recovery = partial(
            AppRecovery, account.api, account.signer, saved=saved, may_grant_access=may_grant_access, timeout_s=timeout_s
        )
        self.successor = self._plan_successor()
        self._recovery = self._new_recovery()
        self.items = self._recovery.plan(needs_quorum=self.successor is None)
        self.warnings = self._recovery.damage_warnings()

    @property
    def uncopied_apps(self) -> set[str]:
        """The apps of which a part cannot continue from the copies in the cluster."""
        return {item.app for item in self.items if item.problem} - {""}

    def _plan_successor(self) -> RecoveryPlan | None:
        api = self._api
        if api.fetch(GET_STATUS)["state"]["has_quorum"]:
            return None
        try:
            plan = api.post(RECOVER_CLUSTER, body={})
        except ConflictError:
            # A node that has just started has no quorum for a moment.
            if api.fetch(GET_STATUS)["state"]["has_quorum"]:
                return None
            raise
        return None if plan["is_done"] else plan

    def consequences(self) -> list[str]:
        """Return what the owner must confirm about host folders and permissions."""
        return self._recovery.consequences()

    def unread_targets(self) -> Iterator[str]:
        """Name the lost machines' targets, if those may have much more than the copies."""
        if any(0 < item.taken_ms < now_ms() - RECENT_COPY_MS for item in self.items):
            for row in Targets(self._api, lambda: self._account.signer).list():
                if not row["is_node_up"]:
                    text = f"the target {row['name']} of {row['node']} may have newer backups than these copies"
                    yield f"{text}; to use whichever is newer, run formation recover --from LOCATION instead"

    def describe(self, *, skipped: Collection[str]) -> Iterator[str]:
        """Say what is lost, and what becomes of it."""
        plan = self.successor
        lost = {node["name"] for node in plan["lost"]} if plan else set()
        if names := ", ".join(sorted(lost | {item.node for item in self.items})):
            yield f"Unreachable: {names}. If that is only switched off, start it instead, and its apps return by themselves."
        if plan is not None:
            # The owner's own VMs do not wait for their failover.
            own_ids = {item.id for item in self.items}
            others = [vm for vm in plan["lost_vms"] if vm["vm_id"] not in own_ids]
            yield from effect_of({**plan, "lost_vms": others}).splitlines()
        for item in (each for each in self.items if each.app not in skipped):
            effect = f"cannot continue: {item.problem}" if item.problem else f"continues {self._recovery.origin_of(item)}"
            yield f"  {self._name_of(item)}: {effect}"
        yield from (f"  {text}" for text in (*self._recovery.notes(), *self._recovery.consequences()))

    def take_over(self, report: Reporter, confirm: Callable[[Sequence[str]], bool]) -> bool:
        """Found a successor if the quorum is lost, and return whether `apply` may follow."""
        if self.successor is None:
            return True
        started_s = time.monotonic()
        report("waiting", "", "the takeover of the cluster")
        self.successor = self._api.post(RECOVER_CLUSTER, body={"confirm": self.successor["plan"]})
        wait_for_restart(self._api, self.successor, RESTART_TIMEOUT_S)
        report("done", "", "the cluster works again", since_s=started_s)
        return self.successor["is_member"] and self._plan_again(confirm)

    def apply(self, report: Reporter, *, skipped: Collection[str]) -> list[Shortfall]:
        """Bring back the planned apps and VMs, except for the `skipped` apps, and return what is not back."""
        if not self.items:
            return []
        self._recovery.report = report
        items = self._recovery.apply([item for item in self.items if item.app not in skipped])
        for text in (each for each in self._recovery.damage_warnings() if each not in self.warnings):
            report("warning", "", text)
        late = self._recovery.wait_until_back(items, self._timeout_s or START_TIMEOUT_S)
        shortfalls = [
            Shortfall(f"{self._name_of(each)} is not back: {each.problem}", each.hint) for each in items if each.problem
        ]
        for name, state in late.items():
            shortfalls.append(Shortfall(f"{own_name(name)} is not back: {state}", f"formation vm show {name}"))
        return shortfalls

    def _plan_again(self, confirm: Callable[[Sequence[str]], bool]) -> bool:
        """Plan in the successor, and return whether that is confirmed. It may know more than the node did without a quorum."""
        confirmed = set(self._recovery.consequences())
        self._recovery = self._new_recovery()
        self.items = self._recovery.plan()
        unasked = [text for text in self._recovery.consequences() if text not in confirmed]
        return not unasked or confirm(unasked)

    def _name_of(self, item: Stranded) -> str:
        if item.kind == "vm":
            return own_name(item.name)
        return f"volume {own_volume(item.name, origins_of_volumes(self._api, self._account.account_id, [item.name]))}"

    def fix_of(self, trouble: Trouble) -> str:
        """Return the fix of a problem that is left. That of an absent member would name this command again."""
        api, node_id = self._api, trouble.get("node_id")
        name = next((row["name"] for row in api.fetch(LIST_NODES) if row["node_id"] == node_id), None)
        if name is None:
            return trouble["hint"]
        has_vote = any(seat["node_id"] == node_id for seat in api.fetch(GET_VOTERS)["seats"])
        command = f"formation voter remove {name} --dismiss" if has_vote else f"formation voter dismiss {name}"
        return f"it can still return; if it is gone for good, run {command}"

    def next_steps(self) -> Iterator[str]:
        """Say what the other machines need."""
        if (plan := self.successor) is None:
            return
        if not plan["is_member"]:
            yield admission_text(plan)
        elif plan["action"] == "found" and (others := [node for node in plan["members"] if node not in plan["voters"]]):
            yield f"run formation recover on {node_names(others)} too"
