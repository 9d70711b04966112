"""Parses `--failover` and `--when-cut-off` for `vm create` and `vm update`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any

import typer

from formation.core.errors import ConflictError, UsageError
from formation.core.units import parse_duration_s

if TYPE_CHECKING:
    from formation.cli.framework.context import Cli
    from formation.core.event import VmRequested
    from formation.core.spec import FailoverPolicy, VmSpec, WhenCutOff

Failover = Annotated[
    str | None,
    typer.Option(
        "--failover",
        metavar="DURATION",
        help="Start it on another node, from its newest copy if it has one, this long after its node is lost; or off. "
        "Default: off with a volume, snapshot or share, otherwise 5m.",
    ),
]
WhenCutOffFlag = Annotated[
    str | None,
    typer.Option(
        "--when-cut-off",
        metavar="stop|run",
        help="With failover, while its node is cut off: shut down, or keep running and possibly run twice. "
        "Default: run for replicas without volumes, otherwise stop.",
    ),
]


def parse_failover_s(text: str) -> int:
    """Parse `--failover` as seconds, or 0 for `off`. Raises UsageError if it is invalid or out of range."""
    from formation.core.spec import FAILOVER_S_MAX, FAILOVER_S_MIN

    if text == "off":
        return 0
    seconds = parse_duration_s(text, what="--failover")
    if not FAILOVER_S_MIN <= seconds <= FAILOVER_S_MAX:
        raise UsageError(f"--failover: {text} is out of range", hint=f"give {FAILOVER_S_MIN}s to 1d, or off")
    return round(seconds)


def parse_when_cut_off(text: str, *, failover_s: int) -> WhenCutOff:
    """Parse `--when-cut-off`. Raises UsageError if it is unknown, or is `stop` for a VM without failover."""
    from formation.core.spec import WhenCutOff

    if text not in tuple(WhenCutOff):
        raise UsageError(f"--when-cut-off: {text!r} is invalid", hint="give stop or run")
    if not failover_s and text == WhenCutOff.STOP:
        raise UsageError("--when-cut-off stop needs failover, which is off", hint="add --failover DURATION")
    return WhenCutOff(text)


def policy_fields(failover: str | None, when_cut_off: str | None, *, has_data: bool) -> dict[str, Any]:
    """Return the request fields that the flags set for a new VM. Raises UsageError for an invalid flag."""
    from formation.core.spec import FAILOVER_S_DEFAULT

    failover_s = parse_failover_s(failover) if failover is not None else 0 if has_data else FAILOVER_S_DEFAULT
    choice = None if when_cut_off is None else parse_when_cut_off(when_cut_off, failover_s=failover_s)
    return {"failover_s": failover_s, "when_cut_off": choice}


def keep_chosen_default(cli: Cli, request: VmRequested) -> None:
    """Record that the owner chose the default failover time, which `vm.requested` cannot express.

    Otherwise the first volume or snapshot would turn failover off.
    """
    import msgspec

    from formation.cli.actions.lookup import find_vms
    from formation.core.event import VmFailoverSet
    from formation.core.failover import has_default_policy, policy_of
    from formation.core.spec import VmSpec

    if not has_default_policy(request.spec):
        return
    for vm in find_vms(cli, [request.name]):
        try:
            cli.account.submit(VmFailoverSet(policy=policy_of(msgspec.convert(vm["spec"], VmSpec))), vm["vm_id"])
        except (ConflictError, UsageError) as exc:
            # A member runs 0.1.0. The VM exists as requested, and keeps its policy for as long as that is so.
            cli.out.trace(exc.message)


def changed_policy(spec: VmSpec, failover: str | None, when_cut_off: str | None) -> FailoverPolicy:
    """Apply the flags to a VM's policy, keeping what they do not set. Raises UsageError for an invalid flag."""
    from formation.core.failover import default_when_cut_off, policy_of
    from formation.core.spec import FailoverPolicy, WhenCutOff

    before = spec.next_failover or policy_of(spec)
    failover_s = before.failover_s if failover is None else parse_failover_s(failover)
    if when_cut_off is not None:
        choice = parse_when_cut_off(when_cut_off, failover_s=failover_s)
    elif not failover_s:
        choice = WhenCutOff.RUN
    else:
        choice = before.when_cut_off if before.failover_s else default_when_cut_off(spec)
    return FailoverPolicy(failover_s=failover_s, when_cut_off=choice)
