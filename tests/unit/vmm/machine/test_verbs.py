from __future__ import annotations

import itertools

import pytest

from formation.core.errors import ConflictError
from formation.core.spec import VmPhase
from formation.vmm.machine.verbs import LEGAL, Verb, check_verb


@pytest.mark.parametrize(("verb", "phase"), list(itertools.product(Verb, VmPhase)))
def test_verbs_are_rejected_outside_their_legal_phases(verb: Verb, phase: VmPhase) -> None:
    if phase in LEGAL[verb]:
        check_verb(verb, phase, name="web")
        return
    with pytest.raises(ConflictError, match=f"cannot {verb} web: it is ") as caught:
        check_verb(verb, phase, name="web")
    assert caught.value.hint


def test_live_vm_can_always_be_deleted_and_a_gone_vm_accepts_nothing() -> None:
    for phase in VmPhase:
        assert (phase in LEGAL[Verb.DELETE]) == (phase not in (VmPhase.DELETING, VmPhase.GONE))
    assert not any(VmPhase.GONE in phases for phases in LEGAL.values())
