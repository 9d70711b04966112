"""Asks a guest which of a release's copied files it has not applied."""

from __future__ import annotations

from formation.client.intents import network_id_of, sign_permit
from formation.client.keystore import Signer
from formation.client.node import Client
from formation.client.session import run_program
from formation.core.errors import FormationError
from formation.core.model.guest_exec import READ_NOTES

_SHOWN_NOTE_COUNT_MAX = 64


def unapplied_edits(api: Client, signer: Signer, vm_id: str) -> tuple[str, ...]:
    """Return a warning for each path that the guest left as it was, to protect the service's data. The text is untrusted."""
    try:
        permit = sign_permit(signer, network_id_of(api), "vm.exec", vm_id)
        output = run_program(api, vm_id, READ_NOTES, permit=permit).output
    except FormationError:
        return ()
    lines = output.decode(errors="replace").splitlines()[:_SHOWN_NOTE_COUNT_MAX]
    hint = "to merge them, set that path to `data` in x-formation.mounts"
    return tuple(f"{line.removeprefix('formation: ')}; {hint}" for line in lines)
