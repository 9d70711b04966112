"""Three clusters with faults and Byzantine nodes satisfy C1 to C7, and mutations of the proof checks are caught."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from formation.core.codec import decode
from formation.state import cell_proof
from formation.state.checkpoint.tree import Item
from formation.state.machine.cells import root_link
from formation.state.machine.cells.root_link import ImportedKeys, RootLink
from tests.sim.cells import run

SEED_COUNT = 12
SEEDS_PER_TEST = 6
# Seeds within which a mutation must be detected.
MUTANT_SEED_COUNT = 12


@pytest.mark.slow
def test_cell_invariants_hold_for_the_first_seeds() -> None:
    assert sum(run(seed).by_name.get("accepted", 0) for seed in range(2))


@pytest.mark.deep("seeds")
@pytest.mark.parametrize("first_seed", range(0, SEED_COUNT, SEEDS_PER_TEST))
def test_cell_invariants_hold(first_seed: int) -> None:
    happened: dict[str, int] = {}
    for seed in range(first_seed, first_seed + SEEDS_PER_TEST):
        for name, count in run(seed).by_name.items():
            happened[name] = happened.get(name, 0) + count
    for name in (
        "accepted",
        "imported",
        "cells recorded",
        "refused certificate",
        "refused path",
        "refused network",
        "handovers",
    ):
        assert happened.get(name), f"the runs no longer exercise this event: {name}"


def _any_path(_root: bytes, section: str, object_id: str, proof: Any) -> bytes | None:
    """Read the item from the pieces without verifying the Merkle path."""
    items = [item for piece in proof.pieces for item in decode(piece, tuple[Item, ...])]
    return next((item.value for item in items if (item.section, item.id) == (section, object_id)), None)


def _forgetful(self: RootLink, account_id: str, keys: ImportedKeys) -> None:
    """Forget the import height, so that an older proof is accepted again."""
    _note_import(self, account_id, keys)
    self._heights[account_id] = 1


def _other_key(value: bytes) -> tuple[bytes, bytes]:
    """Return a different key than the root has."""
    key, recovery_key = _keys_of(value)
    return key[::-1], recovery_key


_note_import = RootLink.note_import
_keys_of = root_link._keys_of

MUTATIONS: dict[str, tuple[object, str, Callable[..., object], str]] = {
    "signatures are not checked": (cell_proof, "final_chain_holds", lambda *_args, **_kw: True, "C1|C2|C5"),
    "the path is not hashed": (cell_proof, "verify_item", _any_path, "C1|C5"),
    "older checkpoints are taken": (cell_proof, "_check_age", lambda *_args, **_kw: None, "C3"),
    "imports may go back": (RootLink, "note_import", _forgetful, "C5"),
    "another key is taken over": (root_link, "_keys_of", _other_key, "C5"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", MUTATIONS)
def test_mutations_are_caught(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    owner, attribute, mutant, invariant = MUTATIONS[name]
    monkeypatch.setattr(owner, attribute, mutant)
    with pytest.raises(AssertionError, match=rf"InvariantError: ({invariant}):"):
        _run_seeds(MUTANT_SEED_COUNT)


def _run_seeds(count: int) -> None:
    for seed in range(count):
        run(seed)
