"""Finds out why a host folder no longer works for a running guest.

The host can tell that a folder is gone, unmounted or no longer permitted. Only the guest can tell that its server has run out
of descriptors, hangs, or still has a directory that was replaced. Its response is untrusted, and only chooses among our texts.
"""

from __future__ import annotations

import errno
import math
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

import trio

from formation.core.errors import FormationError
from formation.core.files.mounts import read_mounts
from formation.core.model.workload.reasons import FOLDER_FAILED, FOLDERS_DIVIDED
from formation.core.share import SHARED_FILE, ShareSpec
from formation.pack.guest import AGENT_PROGRAM
from formation.vmm.devices.folders.layout import find_divided
from formation.vmm.devices.folders.offers import FolderMissingError, FolderOffers
from formation.vmm.guest.agent import GuestAgent
from formation.vmm.hypervisor.hardware import Share
from formation.vmm.sandbox.preload import is_same_inode

# A check reads no file and no directory, so a disk can sleep.
CHECK_INTERVAL_S = 15.0
# Allows for a disk that spins up, and for a guest that is short of CPU.
RESPONSE_DEADLINE_S = 60.0
_CAUSES = {
    **dict.fromkeys((errno.EMFILE, errno.ENFILE), "more files are open or watched than its node's limit allows"),
    **dict.fromkeys((errno.ENOENT, errno.ESTALE), "it was removed or replaced"),
    **dict.fromkeys((errno.EIO, errno.ENOTCONN, errno.ECONNREFUSED, errno.EHOSTDOWN), "its file system reports errors"),
}


async def find_fault(
    offers: FolderOffers, account: str, specs: Sequence[ShareSpec], agent: GuestAgent, *, on_silence: Callable[[str], None]
) -> str:
    """Describe the first fault of a service's folders; empty if they work.

    Args:
      on_silence: gets the description if the guest is late. The check goes on, because a hung program cannot be killed.
    """
    try:
        shares = await offers.resolve(account, specs)
    except FolderMissingError as exc:
        return FOLDER_FAILED + exc.message.removeprefix("the host folder at ")

    async def report_silence() -> None:
        await trio.sleep(RESPONSE_DEADLINE_S)
        on_silence(f"{FOLDER_FAILED}{' or '.join(spec.path for spec in specs)}: it does not respond")

    files = {offer.name for offer in offers.offers if offer.is_file}
    paths = [f"{spec.path}/{SHARED_FILE}" if spec.name in files else spec.path for spec in specs]
    status, output = 1, b""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(report_silence)
        with suppress(FormationError):
            status, output = await agent.run((AGENT_PROGRAM, "volumes", "check", *paths), timeout_s=math.inf)
        nursery.cancel_scope.cancel()
    # A guest from before version 0.5.0 lacks the command.
    if status:
        return ""
    return await trio.to_thread.run_sync(_judge_response, specs, shares, output, abandon_on_cancel=True)  # type: ignore[call-arg] # newer than its stubs


def _judge_response(specs: Sequence[ShareSpec], shares: Mapping[str, Share], output: bytes) -> str:
    """Describe the first fault in a guest's response, which has a line `ERROR INODE` for each share. Blocks."""
    for spec, line in zip(specs, output.splitlines(), strict=False):
        with suppress(ValueError, OSError):
            error, inode = map(int, line.split())
            path = shares[spec.name].path
            # A service is known to keep a file that was replaced, as a rotated log is.
            if inode and path.is_dir() and not is_same_inode(os.stat(path).st_ino, seen=inode):
                error = errno.ESTALE
            if cause := _CAUSES.get(error):
                return f"{FOLDER_FAILED}{spec.path}: {cause}"
    return ""


async def find_division(offers: FolderOffers, account: str, specs: Sequence[ShareSpec]) -> str:
    """Say if two of a VM's folders overlap without being one file system; empty if none do."""
    with suppress(FolderMissingError):
        shares = tuple((await offers.resolve(account, specs)).values())
        if find_divided(shares, await trio.to_thread.run_sync(read_mounts)):
            return FOLDERS_DIVIDED
    return ""
