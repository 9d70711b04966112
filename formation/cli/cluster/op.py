"""`formation op`: inspect one operation of the replicated log, and export or verify a proof of it."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from formation.api.state import GET_OP, ShownOp
from formation.cli.actions.download import download
from formation.cli.cluster.state import Manifest, signers_text
from formation.cli.events import clock_text
from formation.cli.framework.command import command, root_group
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column, Row
from formation.core.errors import HostError

group = root_group("op")

Ref = Annotated[
    str,
    typer.Argument(metavar="ID", help="LANE-SEQ-INDEX (`op` in formation events -o json), or a trace id prefix."),
]

OP_FIELDS: tuple[Column[ShownOp], ...] = (
    Column("Operation", lambda op: op["op"]),
    Column("Event", lambda op: f"{op['verb']} {op['object_id']}", released="Says"),
    Column("", lambda op: "\n".join(f"  {key}: {value}" for key, value in op["fields"].items())),
    Column("Written by", lambda op: _writer(op)),
    Column("At", lambda op: clock_text(op["at_ms"])),
    Column("Level", lambda op: _level(op)),
    Column("Acked by", lambda op: _acked(op)),
    Column("Position", lambda op: _position(op)),
    Column("Effect", lambda op: _effect(op), style=lambda op: "red" if op["void"] else ""),
    Column("Received", lambda op: f"by gossipsub, on the topic {topic}" if (topic := op.get("gossip_topic")) else ""),
)
EVIDENCE_FIELDS: tuple[Column[Row], ...] = (
    Column("Cluster", lambda op: f"{op['network']}\n{op['network_id']}", released="Network"),
    Column("Operation", lambda op: op["op"]),
    Column("Event", lambda op: f"{op['verb']} {op['object_id']}", released="Says"),
    Column("", lambda op: "\n".join(f"  {key}: {value}" for key, value in op["fields"].items())),
    Column("Written by", lambda op: str(op["node_id"]) + (f"\nfor {op['account']}" if op["account"] else "")),
    Column("Certified", lambda op: signers_text(op["certified"]) if op["certified"] else "not proven by this file"),
    Column("Final", lambda op: _final(op)),
    Column("Void", lambda op: str(op["void"]), style=lambda _: "red"),
    Column("Proves", lambda op: _meaning(op), released="So"),
)


@command(
    group,
    "show",
    examples=(
        "formation op show 0011aabb22ccdd33           by the trace id that create and events show",
        "formation op show 8a88e3dd7409f195-17-0      the first operation in block 17 of a lane",
    ),
)
def show_op(cli: Cli, ref: Ref) -> None:
    """Show an operation.

    Shows its writer, level, acknowledgements, position in the final order, and the reason if it is void.
    """
    cli.out.record(cli.client.fetch(GET_OP, ref), OP_FIELDS, name="op")


@command(group, "bundle", examples=("formation op bundle 0011aabb22ccdd33 --out op.cborseq",))
def save_bundle(
    cli: Cli,
    ref: Ref,
    out: Annotated[Path, typer.Option("--out", metavar="FILE", help="Output file; must not exist.")],
) -> None:
    """Export a proof of an operation.

    Anyone can verify the operation's level from the file, without a node.
    """
    from formation.client.node import segment

    if out.exists():
        raise HostError(f"{out} already exists", hint="choose another name")
    size_bytes = download(cli, f"/v1/ops/{segment(ref)}/bundle", out)
    shown = {"path": str(out), "size_bytes": size_bytes}
    cli.out.record(shown, (Column("Wrote", lambda _: f"{out}, {size_bytes} bytes"),), name="path")
    cli.out.hint(f"Verify it on any machine: formation op verify {out}")


@command(
    group,
    "verify",
    examples=("formation op verify op.cborseq --manifest network.toml", "formation op verify op.cborseq -o json"),
    common=False,
)
def verify_bundle(
    cli: Cli,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="A file from formation op bundle.")],
    manifest: Manifest = None,
) -> None:
    """Verify an operation's proof offline."""
    from formation.cli.offline import verify_op_file

    found = verify_op_file(file, manifest)
    cli.out.record(found, EVIDENCE_FIELDS, name="op")
    if not found["is_checked_against"]:
        cli.out.hint("To confirm that this is your cluster, compare the id or give --manifest.")


def _writer(op: ShownOp) -> str:
    text = f"{op['node']} ({op['node_id']})"
    if not op["account"]:
        return text
    how = "under a delegation" if op["is_delegated"] else "by its signed intent"
    return f"{text}\nfor {op['account']}, {how}" + (f", trace {op['trace_id']}" if op["trace_id"] else "")


def _level(op: ShownOp) -> str:
    meaning = {
        "observed": "its block is valid, but no quorum has acknowledged it yet",
        "certified": "a quorum has stored it, so it cannot be replaced; not final yet",
        "final": "its position in the total order is fixed",
    }
    return f"{op['level']}: {meaning.get(op['level'], '')}"


def _acked(op: ShownOp) -> str:
    signers = op["signers"]
    if signers:
        return f"{', '.join(signers)} ({len(signers)}; a certificate needs {op['quorum_size']})"
    return "this node no longer stores its acks" if op["level"] == "final" else "no voter yet"


def _position(op: ShownOp) -> str:
    if op["height"]:
        text = f"height {op['height']}, operation {op['final_index']}"
        return text + (f"\nfinalised by {', '.join(op['final_signers'])}" if op["final_signers"] else "")
    return "before the checkpoint: no longer known" if op["level"] == "final" else "not final yet"


def _effect(op: ShownOp) -> str:
    if op["void"]:
        return f"none, it is void: {op['void']}"
    if op["level"] == "final":
        return "it took effect" if op["height"] else "no longer known"
    return (
        "when final, in the spine's order"
        if op["class"] == "O"
        else "since it was certified, unless a revocation is ordered first"
    )


def _final(op: Row) -> str:
    if op["final"] is None:
        return "not proven by this file"
    return f"at or before height {op['final_height_max']}\n{signers_text(op['final'])}"


def _meaning(op: Row) -> str:
    proven = []
    if op["certified"] is not None:
        proven.append("a quorum stored this block, so it can never be replaced")
    if op["final"] is not None:
        proven.append(f"it is final at or before height {op['final_height_max']}")
    if op["void"]:
        return "\n".join([*proven, "it is void regardless of the state, so it never had an effect"])
    return "\n".join([*proven, "whether it had an effect is not proven; that needs the state (formation op show)"])
