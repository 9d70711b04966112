"""Words the overview's statements about apps, copies and backups. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from formation.api.backups import ShownDrill
from formation.api.node import Trouble, for_people
from formation.api.overview import AppOverview, Finding, Tone
from formation.api.vms import ShownVm
from formation.core.units import format_count

TargetPlaces = Sequence[tuple[str, str]]
"""These are the node id and the name of each of an account's backup targets."""

NO_BACKUP = Finding(tone="busy", text="none", hint="formation backup target add NAME LOCATION")
NOT_FOR_CLONES = Finding(tone="idle", text="not for a clone", hint="")
_WORST_FIRST: tuple[Tone, ...] = ("bad", "busy", "idle", "good")
_STATES: dict[Tone, tuple[str, ...]] = {
    "good": ("running", "sleeping", "completed", "scheduled", "current"),
    "bad": ("failed", "unknown", "unhealthy", "restarting", "interrupted", "missing", "late"),
    "idle": ("stopped", "paused", "standby", "gone", "down", "alone"),
}


def state_finding(state: str, hint: str = "") -> Finding:
    """Describe the state of an app, a VM or a copy. Any state that is not listed is one in between."""
    return Finding(tone=next((tone for tone, states in _STATES.items() if state in states), "busy"), text=state, hint=hint)


def age_text(age_ms: int) -> str:
    """Return an age such as `40 s ago` or `3 h ago`."""
    seconds = max(0, age_ms // 1000)
    size, unit = next((each for each in ((86_400, "days"), (3600, "h"), (60, "min")) if seconds >= 2 * each[0]), (1, "s"))
    return f"{seconds // size} {unit} ago"


def copy_finding(vms: Sequence[ShownVm], now_ms: int) -> Finding:
    """Describe the worst, and then the oldest, of the newest copies of an app's VMs."""
    if not (copies := [vm["copies"] for vm in vms if vm["copies"]["state"] not in ("off", "empty")]):
        has_data = any(vm["spec"].get("volumes") for vm in vms)
        return Finding(tone="idle", text="none" if has_data or not vms else "not needed: no volumes", hint="")
    worst = min(copies, key=lambda each: (_WORST_FIRST.index(state_finding(each["state"])["tone"]), each["taken_ms"]))
    state, text = worst["state"], f"none: {worst['cause']}"
    if worst["holders"]:
        text = f"{age_text(now_ms - worst['taken_ms'])}, on {', '.join(worst['holders'])} ({state})"
    return state_finding(state, "formation cluster invite" if state == "alone" else worst["fix"]) | {"text": text}


def restore_finding(drills: Sequence[ShownDrill], target: str) -> Finding:
    """Describe an app's drills at a target where they fail, or else where one has last passed. `target` is any of its own."""
    if not drills:
        return Finding(tone="idle", text="never tested", hint=f"formation app drill --from {target}")
    drill = max(drills, key=lambda each: (each["is_failing"], each["passed_ms"], each["at_ms"]))
    tone: Tone = "bad" if drill["is_failing"] else "good" if drill["outcome"] == "passed" else "idle"
    return Finding(tone=tone, text=f"from {drill['target']}: {drill['text']}", hint=drill["hint"])


def summary_finding(apps: Sequence[AppOverview], warnings: Sequence[Trouble], *, is_level: bool) -> Finding:
    """Sum up the overview. `is_level`: this node has the cluster's latest state."""
    warnings = for_people(warnings)
    deployed = [app for app in apps if app["state"]["text"] != "down"]
    running_count = sum(app["state"]["tone"] == "good" for app in deployed)
    text = f"{running_count} of {format_count(len(deployed), 'app')} running" if deployed else "No apps are deployed"
    if problem_count := sum("kind" in warning for warning in warnings):
        return Finding(tone="bad", text=f"{format_count(problem_count, 'problem')} to fix", hint=text)
    if not is_level:
        return Finding(tone="busy", text="This node is catching up with the cluster", hint=f"Last known: {text}")
    if not deployed:
        return Finding(tone="idle", text=text, hint="In a directory with a Compose file, run: formation up")
    bare = [app["backup"] for app in deployed if app["backup"]["text"].startswith("none")]
    tones = {*(app["state"]["tone"] for app in deployed), *(backup["tone"] for backup in bare)}
    notes = [f"{format_count(len(bare), 'app')} without a backup"] if bare else []
    notes += [format_count(len(warnings), "warning")] if warnings else []
    hint = ", ".join(notes) or ("No problems found" if running_count == len(deployed) else "")
    return Finding(tone=next(tone for tone in _WORST_FIRST if tone in tones), text=text, hint=hint)
