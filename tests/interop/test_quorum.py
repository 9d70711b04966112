"""The Python and the JavaScript verifier need the same quorum, after a handover to a committee of any size."""

from __future__ import annotations

import json
import subprocess

import pytest

from formation.core.codec import encode, verify_ed25519
from formation.core.errors import DecodeError
from formation.state.consensus.handover import Handover
from formation.state.log.block import NO_HASH
from formation.state.log.committee import Committee
from formation.state.proofs.bundles import encode_op_bundle, verify_op
from tests.interop.conftest import FOLDER
from tests.unit.state.signed_values import KEYS, MANIFEST, NETWORK_ID, ack, bundle, final, make_blocks, proposal

VERIFY = """
import { verifyOpFile } from './formation.mjs'
const [networkId, ...files] = process.argv.slice(1).map(hex => Buffer.from(hex, 'hex'))
const verdict = file => { try { verifyOpFile(file, networkId); return '' } catch (error) { return error.message } }
console.log(JSON.stringify(files.map(verdict)))
"""


def certified_by(ack_count: int, *, voter_count: int) -> bytes:
    """Return an op file with this many acks of the founders' successors."""
    committee = Committee(1, tuple(key.public_key for key in KEYS[:voter_count]))
    handover = encode(Handover(freezes=(NO_HASH,) * 3, cut=(), closed=(), next=committee))
    blocks = make_blocks(1)
    acks = [ack(blocks[0], voter, committee=committee) for voter in range(ack_count)]
    return encode_op_bundle(MANIFEST, [final(proposal(handover=handover))], bundle(blocks, acks=acks))


@pytest.mark.parametrize(("voter_count", "quorum_size"), [(2, 2), (3, 2), (4, 3), (5, 4), (6, 4), (7, 5)])
def test_both_verifiers_accept_a_quorum_and_no_less(voter_count: int, quorum_size: int) -> None:
    enough, short = (certified_by(count, voter_count=voter_count) for count in (quorum_size, quorum_size - 1))
    verify_op(enough, verify=verify_ed25519)
    with pytest.raises(DecodeError, match=f"a certificate needs {quorum_size}"):
        verify_op(short, verify=verify_ed25519)
    command = ["node", "--input-type=module", "-e", VERIFY, NETWORK_ID.hex(), enough.hex(), short.hex()]
    assert json.loads(subprocess.check_output(command, cwd=FOLDER, timeout=60)) == ["", "acks: no quorum of one epoch"]
