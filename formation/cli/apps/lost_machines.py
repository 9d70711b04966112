"""The part of `formation recover` that needs no backup target: the cluster's quorum, and the copies on surviving machines."""

from __future__ import annotations

from collections.abc import Collection
from functools import partial

from formation.api.cluster import GET_VOTERS, PING_PEER, RECOVER_CLUSTER, RecoveryPlan
from formation.api.node import GET_STATUS, LIST_NODES, UNKNOWN_AFTER_S, Trouble
from formation.apps.recovery.home import Shortfall
from formation.cli.apps.applying import apps_of
from formation.cli.cluster import recover as successor
from formation.cli.framework.confirm import is_confirmed
from formation.cli.framework.context import Cli
from formation.cli.vms import stranded
from formation.cli.vms.stranded_apps import AppRecovery
from formation.client.polling import poll
from formation.client.stranded import Stranded
from formation.core.errors import ConflictError, UnavailableError, UsageError
from formation.core.own_names import own_name

RESTART_TIMEOUT_S = 300.0
START_TIMEOUT_S = 600.0
NOTICE_TIMEOUT_S = 90.0
NOTICE_POLL_S = 1.0


class LostMachines:
    """Making it changes nothing."""

    def __init__(self, cli: Cli) -> None:
        self._cli = cli
        self._wait_until_losses_are_noticed()
        self._successor = self._plan_successor()
        self._recovery = self._new_recovery()
        self._items = self._recovery.plan(needs_quorum=self._successor is None)

    @property
    def has_steps(self) -> bool:
        """Whether a machine is lost that the cluster or the account depends on."""
        return self._successor is not None or bool(self._items)

    @property
    def uncopied_apps(self) -> set[str]:
        """The apps of which a part cannot continue from the copies in the cluster."""
        return {item.app for item in self._items if item.problem} - {""}

    def _wait_until_losses_are_noticed(self) -> None:
        """A machine that has lost its power closes no connection, so the node believes in it until a timeout."""
        api = self._cli.client
        present = {api.fetch(GET_STATUS)["node"]["id"]}
        for nodes in poll(partial(api.fetch, LIST_NODES), timeout_s=NOTICE_TIMEOUT_S, interval_s=NOTICE_POLL_S):
            trusted = {node["node_id"]: node["name"] for node in nodes if node["silent_s"] <= UNKNOWN_AFTER_S}
            present |= {node_id for node_id in trusted.keys() - present if self._responds(node_id)}
            if not (doubtful := [name for node_id, name in trusted.items() if node_id not in present]):
                return
        self._cli.out.warn(f"{', '.join(doubtful)} is connected, but does not respond; to recover its apps, switch it off")

    def _responds(self, node_id: str) -> bool:
        try:
            self._cli.client.post(PING_PEER, node_id, body={})
        except UnavailableError:
            return False
        return True

    def _new_recovery(self) -> AppRecovery:
        return AppRecovery(self._cli.client, self._cli.signer(), apps_of(self._cli))

    def _plan_successor(self) -> RecoveryPlan | None:
        api = self._cli.client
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

    def print_plan(self, *, skipped: Collection[str]) -> None:
        """Say what is lost, and what becomes of it."""
        out, plan = self._cli.out, self._successor
        lost = {node["name"] for node in plan["lost"]} if plan else set()
        if names := ", ".join(sorted(lost | {item.node for item in self._items})):
            out.remark(
                f"Unreachable: {names}. If that is only switched off, start it instead, and its apps return by themselves."
            )
        if plan is not None:
            out.remark(successor.effect_of(plan))
        for item in (each for each in self._items if each.app not in skipped):
            out.remark(f"  {own_name(item.name)}: {stranded.continuation_of(item)}")
        for text in self._recovery.consequences():
            out.remark(f"  {text}")

    def apply(self, *, yes: bool, timeout_s: float | None, skipped: Collection[str]) -> list[Shortfall]:
        """Carry out the confirmed plan, except for the `skipped` apps, and return what is not back."""
        cli = self._cli
        if self._successor is not None:
            self._successor = cli.client.post(RECOVER_CLUSTER, body={"confirm": self._successor["plan"]})
            successor.wait_for_restart(cli, self._successor, RESTART_TIMEOUT_S)
            if not self._successor["is_member"] or not self._plan_again(yes=yes):
                return [Shortfall("the apps of the lost machine are not started yet", "formation recover")]
        if not self._items:
            return []
        items = self._recovery.apply([item for item in self._items if item.app not in skipped])
        for app, damage in self._recovery.damage.items():
            cli.out.warn(f"{app} continues from its older copy, because its last backup is damaged: {damage}")
        late = stranded.wait_until_back(cli, self._recovery, items, timeout_s or START_TIMEOUT_S)
        shortfalls = [_shortfall_of(item) for item in items if item.problem]
        for name, state in late.items():
            shortfalls.append(Shortfall(f"{own_name(name)} is not back: {state}", f"formation vm show {name}"))
        return shortfalls

    def _plan_again(self, *, yes: bool) -> bool:
        """Plan in the successor, and return whether that is confirmed. It may know more than the node did without a quorum."""
        confirmed = set(self._recovery.consequences())
        self._recovery = self._new_recovery()
        self._items = self._recovery.plan()
        unasked = [text for text in self._recovery.consequences() if text not in confirmed]
        for text in unasked:
            self._cli.out.warn(text)
        refusal = UsageError("the cluster works again, but its apps need a confirmation", hint="formation recover --yes")
        return yes or not unasked or is_confirmed(self._cli, "Continue?", refusal=refusal, declined="The apps stay down.")

    def fix_of(self, trouble: Trouble) -> str:
        """Return the fix of a problem that is left. That of an absent member would name this command again."""
        api, node_id = self._cli.client, trouble.get("node_id")
        name = next((row["name"] for row in api.fetch(LIST_NODES) if row["node_id"] == node_id), None)
        if name is None:
            return trouble["hint"]
        has_vote = any(seat["node_id"] == node_id for seat in api.fetch(GET_VOTERS)["seats"])
        command = f"formation voter remove {name} --dismiss" if has_vote else f"formation voter dismiss {name}"
        return f"it can still return; if it is gone for good, run {command}"

    def print_next_steps(self) -> None:
        """Say what the other machines need."""
        if (plan := self._successor) is None:
            return
        if not plan["is_member"]:
            successor.warn_of_admission(self._cli, plan)
        elif plan["action"] == "found" and (others := [node["name"] for node in plan["members"] if node not in plan["voters"]]):
            self._cli.out.warn(f"run formation recover on {', '.join(others)} too")


def _shortfall_of(item: Stranded) -> Shortfall:
    return Shortfall(f"{own_name(item.name)} is not back: {item.problem}", item.hint)
