"""`formation state`: inspect, compare, export, verify, import and repair the replicated state."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Annotated

import typer

from formation.api.state import (
    CREATE_CHECKPOINT,
    DIFF_STATE,
    GET_STATE,
    BannedNode,
    LaneDiff,
    LaneHead,
    ShownCheckpoint,
    ShownLane,
    ShownState,
)
from formation.cli.actions.download import download
from formation.cli.framework.command import command, root_group
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column, Row
from formation.core.errors import HostError
from formation.core.units import format_duration, format_size

group = root_group("state")
_CLOCK_AHEAD_WARNING_MS = 500

Manifest = Annotated[
    Path | None, typer.Option("--manifest", metavar="FILE", help="Require this cluster. Default: accept any cluster.")
]
File = Annotated[Path, typer.Argument(metavar="FILE", help="A file from formation state export.")]

LANE_COLUMNS: tuple[Column[ShownLane], ...] = (
    Column("LANE OF", lambda lane: lane["name"]),
    Column("LANE", lambda lane: lane["lane"], wide=True, whole=True),
    Column("OPENED", lambda lane: _when(lane["opened_ms"])),
    Column("HEAD", lambda lane: str(lane["head_seq"])),
    Column("CERTIFIED", lambda lane: str(lane["certified_seq"])),
    Column("FINAL", lambda lane: str(lane["final_seq"])),
    Column("LAG", lambda lane: _lag(lane)),
    Column("STATE", lambda lane: lane["condition"], released="LANE IS"),
)
DIFF_COLUMNS: tuple[Column[LaneDiff], ...] = (
    Column("LANE OF", lambda lane: lane["name"]),
    Column("LANE", lambda lane: lane["lane"], wide=True, whole=True),
    Column("LOCAL", lambda lane: _head(lane["here"]), released="HERE"),
    Column("REMOTE", lambda lane: _head(lane["there"]), released="THERE"),
    Column("BRANCH", lambda lane: "FORKED" if lane["is_forked"] else "same"),
)
CHECKPOINT_FIELDS: tuple[Column[ShownCheckpoint], ...] = (
    Column("Height", lambda made: str(made["height"])),
    Column("Root", lambda made: made["root"]),
    Column("Time", lambda made: _when(made["time_ms"])),
)
_REPAIRS = {
    "none": "none: the store is not damaged",
    "restore": "rebuild the store from its own files",
    "rejoin": "fetch what is lost from the other members at the next start, and do not vote until then",
    "found": "continue from all that is readable, in a successor cluster with a new id",
}
REPAIR_FIELDS: tuple[Column[Row], ...] = (
    Column("Damage", lambda report: "\n".join(report["damage"])),
    Column("Action", lambda report: _REPAIRS[report["action"]]),
    Column("Lost", lambda report: "\n".join(report["lost"]) or "nothing"),
    Column("Members", lambda report: ", ".join(report["members"])),
    Column("Old files", lambda report: str(report["kept_in"])),
)
EVIDENCE_FIELDS: tuple[Column[Row], ...] = (
    Column("Cluster", lambda found: f"{found['network']}\n{found['network_id']}", released="Network"),
    Column("Height", lambda found: str(found["height"])),
    Column("Root", lambda found: str(found["root"])),
    Column("Time", lambda found: _when(found["time_ms"])),
    Column("Signed by", lambda found: signers_text(found)),
    Column("Items", lambda found: _items(found)),
)


@command(
    group,
    "status",
    examples=("formation state status", "formation state status -o wide", "formation state status --on node2"),
    forwarded=True,
)
def show_state(cli: Cli) -> None:
    """Show the replicated state's status.

    Shows the voters, the spine (the consensus log), the checkpoint, bans, disk usage, and each lane with its lag.
    """
    state = cli.client.fetch(GET_STATE)
    cli.out.record(state, STATE_FIELDS, name="network_id")
    if not cli.out.is_for_people:
        return
    if state["lanes"]:
        cli.out.line("")
        cli.out.rows(state["lanes"], LANE_COLUMNS, name="lane")
    more = state["lane_count"] - len(state["lanes"])
    if more > 0:
        cli.out.remark(f"and {more} more lanes with less lag")
    if (ahead_ms := state["clock_ahead_ms"]) > _CLOCK_AHEAD_WARNING_MS:
        cli.out.warn(f"a block is {format_duration(ahead_ms / 1000)} in the future, so a clock is wrong")
        cli.out.hint("Hint: enable NTP on this machine and on the nodes listed above")


@command(group, "diff", examples=("formation state diff node2", "formation state diff node2 -o json"))
def show_diff(cli: Cli, peer: Annotated[str, typer.Argument(metavar="PEER", help="Node name, id or id prefix.")]) -> int:
    """Compare state with a peer.

    Compares lanes and heights. Exits with status 1 if they differ.
    """
    diff = cli.client.fetch(DIFF_STATE, query={"peer": peer})
    if not cli.out.is_for_people:
        cli.out.record(diff, (), name="is_same")
    else:
        for side in (diff["node"], diff["peer"]):
            cli.out.line(f"{side['name']}: epoch {side['epoch']}, height {side['height']}, view {side['view']}")
        if diff["is_same"]:
            cli.out.line("No differences.")
        elif diff["lanes"]:
            cli.out.line("")
            cli.out.rows(diff["lanes"], DIFF_COLUMNS, name="lane")
        else:
            cli.out.line("All lanes match, but one node has applied more of the final order.")
        if not diff["is_same"]:
            cli.out.hint("\nBrief differences are normal while the cluster is writing. Compare again.")
    return 0 if diff["is_same"] else 1


@command(group, "checkpoint", examples=("formation state checkpoint",))
def make_checkpoint(cli: Cli) -> None:
    """Create a checkpoint now.

    Run this on a voter's machine, before an export or for readers in other cells.
    """
    cli.out.record(cli.client.post(CREATE_CHECKPOINT, body={}), CHECKPOINT_FIELDS, name="root")


@command(group, "export", examples=("formation state export backup.cborseq",))
def export_state(cli: Cli, file: Annotated[Path, typer.Argument(metavar="FILE", help="Output file; must not exist.")]) -> None:
    """Export the newest checkpoint.

    The file contains all state items and the voters' signatures, so it can be verified offline.
    """
    if file.exists():
        raise HostError(f"{file} already exists", hint="choose another name")
    size_bytes = download(cli, "/v1/state/export", file)
    shown = {"path": str(file), "size_bytes": size_bytes}
    cli.out.record(shown, (Column("Wrote", lambda _: f"{file}, {format_size(size_bytes)}"),), name="path")
    cli.out.hint(f"Verify it on any machine: formation state verify {file}")


@command(
    group,
    "verify",
    examples=("formation state verify backup.cborseq --manifest network.toml", "formation state verify backup.cborseq -o json"),
    common=False,
)
def verify_state(cli: Cli, file: File, manifest: Manifest = None) -> None:
    """Verify a state export offline."""
    from formation.cli.offline import verify_state_file

    found = verify_state_file(file, manifest)
    cli.out.record(found, EVIDENCE_FIELDS, name="root")
    if not found["is_checked_against"]:
        cli.out.hint(
            "The file is valid for the cluster with this id. To confirm that it is yours, compare the id or give --manifest."
        )


@command(
    group,
    "import",
    examples=(
        "formation state import backup.cborseq                       with the node stopped",
        "formation state import backup.cborseq --data-dir /srv/node",
    ),
    common=False,
)
def import_state(
    cli: Cli,
    file: File,
    manifest: Annotated[Path | None, typer.Option("--manifest", metavar="FILE", help="The cluster's manifest.")] = None,
    data_dir: Annotated[Path | None, typer.Option("--data-dir", metavar="DIR", help="The node's data directory.")] = None,
) -> None:
    """Import state into a stopped node.

    The node keeps its record of what it has signed.
    """
    from formation.core.crypto.keys import read_key_file

    folder = (data_dir or cli.path("node.data_dir")).expanduser()
    key = read_key_file(folder / "node.key")
    from formation.cli.offline import import_state

    found = import_state(file, data_dir=folder, manifest=manifest or cli.path("node.manifest"), key=key)
    cli.out.record(found, (*EVIDENCE_FIELDS, Column("Into", lambda row: str(row["data_dir"]))), name="root")
    cli.out.hint("Next: formation node        it fetches newer state from its peers")


@command(
    group,
    "repair",
    examples=(
        "formation state repair              with the node stopped",
        "formation state repair --dry-run    show the damage and what would be lost",
        "formation state repair --alone      no other machine can help",
    ),
    common=False,
)
def repair_state(
    cli: Cli,
    alone: Annotated[bool, typer.Option("--alone", help="Continue from what is readable, without the other members.")] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only report.")] = False,
    manifest: Annotated[Path | None, typer.Option("--manifest", metavar="FILE", help="The cluster's manifest.")] = None,
    data_dir: Annotated[Path | None, typer.Option("--data-dir", metavar="DIR", help="The node's data directory.")] = None,
) -> None:
    """Repair a damaged or lost state store.

    Rebuilds a stopped node's store from its checkpoint and journal. The node fetches the rest from the other members when it
    starts. The damaged files and the disks of VMs are kept. The command is safe to interrupt and to repeat.
    """
    from formation.cli.actions.setup import START_HINT

    flags = {name: str(path) for name, path in (("node.data_dir", data_dir), ("node.manifest", manifest)) if path}
    from formation.cli.node.run import repair_state

    report = repair_state(flags, config=cli.config, is_alone=alone, is_dry_run=dry_run)
    cli.out.record(report, REPAIR_FIELDS, name="action")
    if dry_run:
        cli.out.remark("This was a dry run; nothing was repaired.")
        return
    cli.out.hint(START_HINT)
    if report["action"] == "rejoin":
        cli.out.hint("The node is ready once it has caught up, so start the other machines too. Its log names what it awaits.")
        cli.out.hint("If no other machine has the state: formation state import FILE, or formation state repair --alone")
    elif report["action"] == "found" and report["members"]:
        cli.out.hint("Then, on each other machine: formation cluster recover")


def _when(at_ms: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(at_ms / 1000)) if at_ms else "-"


def _lag(lane: ShownLane) -> str:
    count = lane["lag_count"]
    return f"{count} in {format_duration(lane['lag_ms'] / 1000)}" if count else "-"


def _head(row: LaneHead | None) -> str:
    if row is None:
        return "unknown"
    return f"{row['head_seq']}, certified {row['certified_seq']}" + (", frozen" if row["is_frozen"] else "")


def signers_text(found: Row) -> str:
    """Name the voters that signed a proof, and the number that a quorum needs."""
    count = f"{len(found['signers'])} of {found['voter_count']} voters of epoch {found['epoch']}"
    return f"{', '.join(map(str, found['signers']))}\n{count}, {found['quorum_size']} needed"


def _items(found: Row) -> str:
    lines = [f"{found['item_count']}, {format_size(found['size_bytes'])}"]
    return "\n".join([*lines, *(f"{count} {section}" for section, count in found["items"].items())])


def _spine_text(state: ShownState) -> str:
    spine = state["spine"]
    lines = [f"height {spine['height']}, view {spine['view']}, epoch {state['epoch']}, time {_when(spine['time_ms'])}"]
    if spine["is_waiting"] and spine["silent"]:
        lines.append(f"waiting for votes from {', '.join(spine['silent'])}")
    return "\n".join(lines)


def _counts_text(state: ShownState) -> str:
    lines = [
        f"{state['final_count']} final, {state['certified_count']} certified, {state['observed_count']} observed",
        f"{state['uncertified_count']} blocks await a quorum, {state['uncovered_count']} certified blocks await the spine",
    ]
    return "\n".join(lines)


def _checkpoint_text(state: ShownState) -> str:
    checkpoint = state["checkpoint"]
    if not checkpoint:
        return "none yet"
    return f"height {checkpoint['height']}, {format_duration(checkpoint['age_ms'] / 1000)} old\n{checkpoint['root']}"


def _voters_text(state: ShownState) -> str:
    silent = [voter["name"] for voter in state["voters"] if not voter["online"]]
    online = len(state["voters"]) - len(silent)
    word = "ok" if state["has_quorum"] else "NO QUORUM, writes are blocked"
    text = f"{online} of {len(state['voters'])} online, {state['quorum_size']} needed: {word}"
    return text + (f"\nsilent: {', '.join(silent)}" if silent else "")


def _banned_text(state: ShownState) -> str:
    def one(node: BannedNode) -> str:
        where = f", final at height {node['height']}" if node["height"] else ""
        return f"{node['name']} (signed {node['why']}{where})"

    return "\n".join(map(one, state["banned"]))


def _node_text(state: ShownState) -> str:
    word = "votes" if state["is_voter"] else "follower with write access" if state["may_write"] else "read-only follower"
    return f"{state['name']}, {word}" + ("" if state["is_level"] else "; behind its peers")


STATE_FIELDS: tuple[Column[ShownState], ...] = (
    Column("Node", _node_text),
    Column("Voters", _voters_text, style=lambda state: "green" if state["has_quorum"] else "red"),
    Column("Operations", _counts_text),
    Column("Spine", _spine_text),
    Column("Checkpoint", _checkpoint_text),
    Column("Banned", _banned_text, style=lambda _: "red"),
    Column("Disk", lambda state: format_size(state["disk_size_bytes"])),
)
