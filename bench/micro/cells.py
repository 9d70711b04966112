"""Overhead between cells: messages and bytes per operation while other cells work, and proof cost by the size of the root.

The cells share only a process. Their one link is the root's state, so proofs are measured with few and with many cells
recorded, from request to verified record (one certificate of four voters, no network).
"""

from __future__ import annotations

import random
from collections.abc import Generator
from dataclasses import dataclass
from time import perf_counter

from bench.micro.state_core import ACCOUNT, ACCOUNT_ID, START_NS, Cluster, Stopwatch, signed_op
from bench.sheet import Sheet
from formation.core.clock import NS_PER_MS
from formation.core.codec import encode, verify_ed25519
from formation.core.crypto.keys import KeyPair
from formation.core.event import DelegationGiven, Topic, ValuePut, event_body
from formation.core.manifest import found_network
from formation.state.cell_proof import (
    ProofRequest,
    ProofResponse,
    ProofSource,
    ReadItem,
    ServedCheckpoint,
    make_proof_response,
    parse_proof_response,
    read_item,
)
from formation.state.checkpoint.tree import StateTree, bucket_number
from formation.state.consensus.finality_proof import FinalChain
from formation.state.consensus.messages import CheckpointRef, Kind, Proposal, Vote, make_final, sign_proposal, sign_vote
from formation.state.log.committee import Committee
from formation.state.log.op import delegated_op
from formation.state.machine.cells.directory import CellRecord, NetworkCells, dump_record
from formation.state.proofs.bundles import founders_of
from formation.state.replica.effects import Submit, Tick

BLOCK_OP_COUNT = 64
KEYS = [KeyPair(bytes([i + 1]) * 32) for i in range(4)]
MANIFEST = found_network(
    "root",
    voters=[(f"n{i}", key, ("/ip4/192.0.2.1/tcp/4700",)) for i, key in enumerate(KEYS)],
    founded_ms=START_NS // NS_PER_MS,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Scenario parameters."""

    working_counts: tuple[int, ...]
    block_count: int
    recorded_counts: tuple[int, ...]
    proof_count: int


def per_op(cell_count: int, round_count: int) -> tuple[float, float]:
    """Return (messages, bytes) per operation in the first of `cell_count` busy cells."""
    cells = [Cluster(4, Stopwatch()) for _ in range(cell_count)]
    for cell in cells:
        for number, key in enumerate(cell.keys):
            given = DelegationGiven(node_id=key.node_id, verbs=("value.put",), expires_ms=START_NS // NS_PER_MS + 10**9)
            op = signed_op(given.verb, ACCOUNT_ID, event_body(given), number)
            cell.handle(number, Submit(Topic.ACCOUNT, (op,)))
            cell.run()
        cell.rest(4)
        cell.message_count = cell.size_bytes = 0
    rng = random.Random(1)
    for _ in range(round_count):
        for cell in cells:
            cell.now_ns += 50 * NS_PER_MS
            for index in range(4):
                ops = tuple(
                    delegated_op(
                        ValuePut(value=rng.randbytes(200)), f"{ACCOUNT_ID}/{rng.randrange(4000)}", account=ACCOUNT.public_key
                    )
                    for _ in range(BLOCK_OP_COUNT)
                )
                cell.handle(index, Submit(Topic.VALUE, ops))
                cell.handle(index, Tick())
            cell.run()
    op_count = round_count * 4 * BLOCK_OP_COUNT
    return cells[0].message_count / op_count, cells[0].size_bytes / op_count


def root_of(cell_count: int) -> tuple[StateTree, bytes]:
    """Return a root state that records `cell_count` cells, and the certificate of its checkpoint."""
    tree = StateTree()
    raw = MANIFEST.to_cbor()
    founders = founders_of(MANIFEST)
    record = CellRecord(
        fence=(7, 0), manifest_raw=raw, network_id=MANIFEST.network_id, committee=founders, servers=(), charged=2048
    )
    item = encode(dump_record(record))
    tree.update({(NetworkCells.name, f"cell-{number}"): item for number in range(cell_count)})
    proposal = Proposal(
        epoch=0,
        view=8,
        height=8,
        parent=b"p" * 32,
        time_ms=START_NS // NS_PER_MS,
        cut=(),
        equivocations=(),
        closes=(),
        checkpoint=CheckpointRef(7, tree.root()),
        handover=None,
    )
    entry = sign_proposal(KEYS[founders.leader(8)].sign, proposal, network_id=MANIFEST.network_id)
    votes = [
        sign_vote(KEYS[voter].sign, Kind.FINALIZE, Vote(0, 8, voter, entry.hash), network_id=MANIFEST.network_id)
        for voter in range(3)
    ]
    return tree, encode(FinalChain((), make_final(entry, votes).raw))


def proof_of(tree: StateTree, checkpoint: bytes, source: ProofSource, name: str) -> tuple[int, float, float]:
    """Return a proof's (size in bytes, seconds to create, seconds to verify)."""
    committee: Committee = founders_of(MANIFEST)
    steps = read_item(
        NetworkCells.name,
        name,
        network_id=MANIFEST.network_id,
        trusted=committee,
        verify=verify_ed25519,
        now_ms=START_NS // NS_PER_MS,
        age_ms_max=None,
    )
    ask = next(steps)
    served = ServedCheckpoint(network_id=MANIFEST.network_id, links=(), checkpoint=checkpoint, head=source.head)
    begin_s = perf_counter()
    raw = encode(
        make_proof_response(
            ask, served, lambda section, id_: source.prove(section, id_, tree.bucket(bucket_number(section, id_)))
        )
    )
    made_s = perf_counter()
    found = _end_of(steps, raw)
    verified_s = perf_counter()
    assert found.value == tree.get(NetworkCells.name, name)
    return len(raw), made_s - begin_s, verified_s - made_s


def _end_of(steps: Generator[ProofRequest, ProofResponse, ReadItem], raw: bytes) -> ReadItem:
    try:
        steps.send(parse_proof_response(raw))
    except StopIteration as end:
        found: ReadItem = end.value
        return found
    raise AssertionError("the proof should need only one response")


def record(plan: Plan, sheet: Sheet) -> None:
    """Run the scenario."""
    for cell_count in plan.working_counts:
        messages, size_bytes = per_op(cell_count, plan.block_count)
        sheet.add("messages per operation", messages, "messages", at=cell_count, basis="simulated")
        sheet.add("bytes per operation", size_bytes, "B", at=cell_count, basis="simulated")
    for cell_count in plan.recorded_counts:
        tree, checkpoint = root_of(cell_count)
        source = ProofSource(tree.head(7))
        # Warm up: the first proof builds the levels of the tree.
        proof_of(tree, checkpoint, source, "cell-0")
        for number in range(plan.proof_count):
            size_bytes, made_s, verified_s = proof_of(tree, checkpoint, source, f"cell-{number % cell_count}")
            sheet.add("proof size", size_bytes, "B", at=cell_count)
            sheet.add("time to create a proof", made_s * 1e3, "ms", at=cell_count)
            sheet.add("time to verify a proof", verified_s * 1e3, "ms", at=cell_count)
