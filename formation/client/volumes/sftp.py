"""Runs OpenSSH's SFTP server in a guest, over an exec session.

Only an image with SSH users contains that server. So the client takes it from its node, and unpacks it into the guest's memory.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager

from formation.api.vms import GET_VM
from formation.client.intents import network_id_of, sign_permit
from formation.client.keystore import Signer
from formation.client.node import Client
from formation.client.session import GuestSession, open_session, run_program
from formation.client.vms.updates import spec_of
from formation.core.errors import ConflictError, HostError, NotFoundError
from formation.core.model.guest_exec import BUSYBOX, Program
from formation.core.spec.architectures import architecture_of
from formation.core.units import MIB

# The archive has about 2 MiB.
ARCHIVE_SIZE_MAX_BYTES = 32 * MIB
CAUSE_LENGTH_MAX = 200
# Another command may unpack it at the same time.
_UNPACK = f"""
{BUSYBOX} mkdir "$1.$$" && {BUSYBOX} tar -xz -C "$1.$$" || exit 1
{BUSYBOX} mv -T "$1.$$" "$1" 2>/dev/null || {BUSYBOX} rm -r "$1.$$"
"""
_SERVE = 'server=$1; shift; exec "$server"/ld-linux-* --library-path "$server" "$server/sftp-server" "$@"'


@contextmanager
def open_sftp(api: Client, signer: Signer, vm_id: str, *, may_write: bool) -> Iterator[GuestSession]:
    """Start the server in a running guest. The session's input and output are the SFTP protocol."""
    archive = _fetch_archive(api, architecture_of(spec_of(api.fetch(GET_VM, vm_id))))
    directory = f"/run/formation/sftp-{hashlib.sha256(archive).hexdigest()[:16]}"

    def permit() -> bytes:
        return sign_permit(signer, network_id_of(api), "vm.exec", vm_id)

    done = run_program(api, vm_id, _script(_UNPACK, directory), permit=permit(), data=archive)
    if done.status:
        cause = done.errors.decode(errors="replace").strip()[:CAUSE_LENGTH_MAX]
        raise HostError(f"cannot put the SFTP server into the guest: {cause}", hint="check its free memory: formation top")
    with open_session(api, vm_id, _script(_SERVE, directory, *(() if may_write else ("-R",))), permit=permit()) as session:
        yield session


def _script(text: str, *arguments: str) -> Program:
    return Program(arguments=(BUSYBOX, "sh", "-c", text, "sh", *arguments), folder="/")


def _fetch_archive(api: Client, architecture: str) -> bytes:
    archive = bytearray()
    try:
        for chunk in api.stream("/v1/ssh-server", {"platform": f"linux/{architecture}"}):
            archive += chunk
            if len(archive) > ARCHIVE_SIZE_MAX_BYTES:
                raise HostError("the node's SFTP server is too large", hint="clear the node's cache directory")
    except NotFoundError as exc:
        hint = "upgrade it, or use formation volume export"
        raise ConflictError("mounting a volume needs version 0.5.0 on the connected node", hint=hint) from exc
    return bytes(archive)
