"""`formation events`: prints the cluster's events, one per line."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated, cast

import typer

from formation.api.events import EventGap, ShownEvent
from formation.api.vms import LIST_VMS
from formation.cli.actions.lookup import find_vm, node_names
from formation.cli.actions.tracker import port_texts, short_id
from formation.cli.framework.command import command, root
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Format, key_column, paint, printable, to_json, to_json_line, to_yaml
from formation.core.errors import FormationError, InterruptedByUserError
from formation.core.units import format_count

if TYPE_CHECKING:
    from formation.client.node import ServerEvent

# Long enough for a node to restart. After this, `--follow` gives up with an error.
ABSENCE_S_MAX = 60.0

_CSV_COLUMNS = tuple(map(key_column, ("position", "at_ms", "level", "verb", "object_id", "node_id", "void", "fields")))

EXAMPLES = (
    "formation events                                the events that this node has stored",
    "formation events -f                             follow new events",
    "formation events --since 10m --topic vm         VM events of the last ten minutes",
    "formation events -f --record vm --node node2    what node2 reports about VMs",
    "formation events -f --since 5f0c11d2-1042       resume from a cursor",
    "formation events -o wide                        with positions, one line per level",
    "formation events --vm web -o jsonl              one VM's events, for scripts",
)
_VERB_STYLES = {"vm.ready": "green", "vm.failed": "red", "vm.stopped": "dim", "vm.gone": "dim"}
_DETAIL_KEYS = ("reason", "why", "name", "image_name", "hypervisor", "desired", "boot_ms", "pulled_bytes", "label", "range")


@command(root, "events", examples=EXAMPLES, aliases=("event",))
def show_events(
    cli: Cli,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Stream new events. Starts now unless --since is given.")
    ] = False,
    since: Annotated[
        str | None,
        typer.Option("--since", metavar="CURSOR|TIME", help="Start after this cursor, duration ago (10m) or RFC 3339 time."),
    ] = None,
    topic: Annotated[
        list[str] | None,
        typer.Option("--topic", help="Filter by topic: node, account, image, vm, net, value, claim or committee. Repeatable."),
    ] = None,
    record: Annotated[
        list[str] | None,
        typer.Option(
            "--record", help="Filter by record type: node, account, image, vm, value, claim, committee or cell. Repeatable."
        ),
    ] = None,
    account: Annotated[
        list[str] | None, typer.Option("--account", metavar="ACCOUNT", help="Filter by account. Repeatable.")
    ] = None,
    node: Annotated[
        list[str] | None, typer.Option("--node", metavar="NODE", help="Filter by the node that wrote the event. Repeatable.")
    ] = None,
    level: Annotated[
        list[str] | None, typer.Option("--level", help="Filter by level: observed, certified or final. Repeatable.")
    ] = None,
    vm: Annotated[str | None, typer.Option("--vm", metavar="VM", help="Filter by VM.")] = None,
    object_: Annotated[str | None, typer.Option("--object", metavar="ID", help="Filter by object id.")] = None,
    trace: Annotated[
        str | None, typer.Option("--trace", metavar="ID", help="Show only the events caused by one command.")
    ] = None,
    all_: Annotated[bool, typer.Option("--all", "-a", help="Also show lease renewals.")] = False,
) -> None:
    """Show or follow cluster events.

    An event must match all filters. With -f, the stream reconnects after the node restarts. A cursor is valid only on the node
    that issued it.

    The default table hides lease renewals; --all, --topic claim and --record claim show them. All other output formats include
    them.
    """
    object_id = find_vm(cli, vm)["vm_id"] if vm else object_
    named = (("topic", topic), ("record", record), ("account", account), ("node", node), ("level", level))
    query: dict[str, str | list[str]] = {name: values for name, values in named if values}
    query |= {name: value for name, value in (("trace", trace), ("object", object_id)) if value}
    names = {row["vm_id"]: row["spec"]["name"] for row in cli.client.fetch(LIST_VMS)}
    with_renewals = all_ or "claim" in (*(topic or ()), *(record or ()))
    show = _Lines(cli, names | node_names(cli), is_all=since is None and not follow, with_renewals=with_renewals)
    if not follow:
        for event in cli.client.events(query | {"follow": "0", "since": since or "0"}):
            if event is not None:
                show.event(event)
        show.end()
        return
    try:
        _follow(cli, query, since or "", show)
    except KeyboardInterrupt as exc:
        # Print the cursor, so that the user can resume without missing events.
        hint = f"to resume: formation events -f --since {show.cursor}" if show.cursor else ""
        raise InterruptedByUserError("interrupted", hint=hint) from exc


def _follow(cli: Cli, query: Mapping[str, str | list[str]], since: str, show: _Lines) -> None:
    from formation.cli.actions.follow import read_events

    absent_since_s: float | None = None
    for item in read_events(cli.client, query, threading.Event(), since=since):
        if isinstance(item, FormationError):
            now_s = time.monotonic()
            if not item.retryable or (absent_since_s is None and show.count == 0 and not show.was_open):
                raise item
            if absent_since_s is not None and now_s - absent_since_s > ABSENCE_S_MAX:
                raise item
            if absent_since_s is None:
                cli.out.remark("The node is unreachable; retrying.")
                absent_since_s = now_s
            continue
        if absent_since_s is not None:
            cli.out.remark("Reconnected to the node.")
        absent_since_s, show.was_open = None, True
        if item is not None:
            show.event(item)


# An event is reported once per level. Its reports are assumed to be at most this many events apart.
SEEN_COUNT_MAX = 500


def event_key(data: ShownEvent) -> tuple[object, ...]:
    """Return a key that is the same for the reports of one event at different levels."""
    return tuple(data.get(name) for name in ("verb", "object_id", "node_id", "account", "at_ms", "void"))


def has_happened(data: ShownEvent) -> bool:
    """Return whether the event's outcome is known at this level. An ordered event must be final or void."""
    from formation.core.event import EVENT_BY_VERB, OpClass

    event = EVENT_BY_VERB.get(data.get("verb", ""))
    return event is None or event.op_class is not OpClass.ORDERED or data.get("level") == "final" or bool(data.get("void"))


def is_lease_renewal(data: ShownEvent) -> bool:
    """Return whether the event is a routine lease renewal. A void one is not, because it can mean that the lease was lost."""
    return data.get("verb") == "claim.renewed" and not data.get("void")


class _Lines:
    """Prints events in the selected output format."""

    def __init__(self, cli: Cli, names: Mapping[str, str], *, is_all: bool, with_renewals: bool) -> None:
        """`is_all` means that all stored events were requested, so a gap before them is expected."""
        self._cli = cli
        self._is_all = is_all
        self._hides_renewals = not with_renewals and cli.out.format is Format.TABLE and not cli.out.quiet
        self._names = names
        self._all: list[object] = []
        self._seen: deque[tuple[object, ...]] = deque(maxlen=SEEN_COUNT_MAX)
        self.count = 0
        self.was_open = False
        self.cursor = ""
        """The last cursor received; empty until the node sends one."""

    def event(self, event: ServerEvent) -> None:
        """Print an event. Without --follow, JSON output is collected until `end`; the node's history bounds its size."""
        self.cursor = event.cursor or self.cursor
        kind, data, change = event.kind, event.data, cast("ShownEvent", event.data)
        if not kind or (self._hides_renewals and is_lease_renewal(change)):
            return
        self.count += 1
        out = self._cli.out
        if kind == "gap" and (out.quiet or out.format in (Format.TABLE, Format.WIDE, Format.CSV, Format.NAME)):
            out.remark(gap_text(cast("EventGap", data), is_all=self._is_all))
            return
        if kind == "gap":
            data = {"kind": "gap", **data}
        if out.quiet or out.format is Format.NAME:
            out.line(printable(str(change["position"])))
        elif out.format is Format.CSV:
            out.record(data, _CSV_COLUMNS, name="position")
            out.headers = False
        elif out.format is Format.YAML:
            out.line(to_yaml([data]))
        elif out.format is Format.JSON and not self.was_open:
            self._all.append(data)
        elif out.format in (Format.JSON, Format.JSONL):
            out.line(to_json_line(data))
        elif out.format is Format.WIDE or (has_happened(change) and event_key(change) not in self._seen):
            self._seen.append(event_key(change))
            out.styled_line(event_line(change, self._names, color=out.color_out, wide=out.format is Format.WIDE))

    def end(self) -> None:
        """Finish the output after the last event."""
        if self._cli.out.format is Format.JSON and not self._cli.out.quiet:
            self._cli.out.line(to_json(self._all))
        elif not self.count:
            self._cli.out.remark("No events.")


def gap_text(gap: EventGap, *, is_all: bool) -> str:
    """Describe a gap in the event stream."""
    events, first, last = format_count(gap["missed"], "event"), gap["first_position"], gap["position"]
    if is_all:
        return f"({events} before these are no longer stored.)"
    return f"Missed {events}, positions {first} to {last}; for the current state: formation status, formation vm list"


def event_line(data: ShownEvent, names: Mapping[str, str], *, color: bool, wide: bool = False) -> str:
    """Format an event as `12:03:04.123  vm.ready  vm-…  node2  …`."""
    verb, node_id, object_id = data["verb"], data["node_id"], data["object_id"]
    known = names.get(object_id) or (object_id if wide else short_id(object_id))
    parts = [
        clock_text(data["at_ms"]),
        paint(printable(f"{verb:<16}"), "dim" if data["void"] else _VERB_STYLES.get(verb, ""), color=color),
        printable(f"{known:<19}"),
        printable(f"{names.get(node_id) or short_id(node_id):<10}"),
        printable(event_detail(data)),
    ]
    if wide:
        parts.insert(0, printable(f"{data['position']:>7}  {data['level']:<9}"))
    return "  ".join(parts).rstrip()


def event_detail(data: ShownEvent) -> str:
    """Summarise an event's most useful fields."""
    if data.get("void"):
        return f"void: {data['void']}"
    fields = data.get("fields") or {}
    texts = [f"{key}={fields[key]}" for key in _DETAIL_KEYS if fields.get(key)]
    if fields.get("is_configured") is False:
        texts.append("failed: the guest runs without its IPv4 address")
    return " ".join([*texts, *port_texts(fields)])


def clock_text(at_ms: int) -> str:
    """Format a timestamp as the local time of day, with milliseconds."""
    return time.strftime("%H:%M:%S", time.localtime(at_ms / 1000)) + f".{at_ms % 1000:03d}"
