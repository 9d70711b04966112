"""The workers of all folders of one mirror, for one capture or one write-back."""

from __future__ import annotations

import os
import shlex
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from typing import Annotated

import msgspec

from formation.core.errors import FormationError, HostError
from formation.core.share import SHARED_FILE
from formation.core.spec.mirrors import files_path
from formation.core.units import MIB
from formation.p2p.wire.rpc import printable
from formation.vmm.disks.mirrors.connection import GuestLostError, MirrorLink, Worker
from formation.vmm.disks.mirrors.folders import Folder, relative_path
from formation.vmm.disks.mirrors.guest_programs import Pause, paused
from formation.vmm.disks.mirrors.messages import PATH_COUNT_MAX, Kind, Outcome
from formation.vmm.guest.agent import GuestAgent

# A pass that sends no more than this was short, so the services have changed little meanwhile.
LAST_ROUND_SIZE_MAX_BYTES = MIB
# A service may write faster than the mirror takes its data.
ROUND_COUNT_MAX = 5

_Path = Annotated[str, msgspec.Meta(max_length=8192)]


class Mirrored(msgspec.Struct, frozen=True, kw_only=True):
    """What a capture has of one folder. It is also a message to the node of a target."""

    share: _Path
    path: _Path
    mount_point: _Path
    directory: _Path
    """Where the folder's root, or the host file, is in the mirror."""
    parts: Annotated[tuple[_Path, ...], msgspec.Meta(max_length=PATH_COUNT_MAX)]
    """The paths in the folder that the mirror has. An empty one is the whole folder."""
    inner_mount_points: Annotated[tuple[_Path, ...], msgspec.Meta(max_length=PATH_COUNT_MAX)] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """A promise that does not hold for a folder. Only the node's operator and the app's owner may learn its path."""

    path: str
    text: str
    """A clause that follows the folder's path."""
    hint: str
    is_missing: bool = False
    """The mirror lacks the folder's present state, so that an undo could not bring it back."""
    may_pass: bool = False
    """A busy moment can cause it."""


@dataclass(slots=True)
class MirrorSession:
    """A folder that fails gets a finding, and costs the others nothing. Methods raise only `GuestLostError`."""

    agent: GuestAgent | None = None
    link: MirrorLink | None = None
    workers: dict[Folder, Worker] = field(default_factory=dict)
    outcomes: dict[Folder, Outcome] = field(default_factory=dict)
    findings: list[Finding] = field(default_factory=list)
    pause: Pause = field(default_factory=Pause)
    is_open: bool = True
    """False: the mirror has yet to be written back, so it stays as it is."""
    lacks_disk: bool = False
    """A folder has failed because a file system inside it is not mounted."""

    async def catch_up(self) -> None:
        """Send most changes while the services run."""
        for _ in range(ROUND_COUNT_MAX):
            await self._run_all(Kind.CATCH_UP)
            if sum(outcome.sent_bytes for outcome in self.outcomes.values()) <= LAST_ROUND_SIZE_MAX_BYTES:
                return

    @asynccontextmanager
    async def finished(self, *, flushes: bool) -> AsyncIterator[None]:
        """Pause the services, complete the mirror, and resume them after the block.

        Args:
          flushes: also include what the services have written to mapped pages, but have not synced.
        """
        shares = [folder.share for folder, outcome in self.outcomes.items() if outcome.paths]
        async with AsyncExitStack() as stack:
            if shares and self.agent is not None:
                await stack.enter_async_context(paused(self.agent, self.pause, flushed=shares if flushes else ()))
            await self._run_all(Kind.FINISH)
            yield
        for folder, outcome in self.outcomes.items():
            self.findings += _findings(folder, outcome, self.pause)
        await self.save()

    async def finish_unpaused(self) -> None:
        """Complete the mirror while no service runs."""
        await self._run_all(Kind.FINISH)
        await self.save()

    async def save(self) -> None:
        """Let the workers store their indexes."""
        for folder in list(self.workers):
            await self.run(folder, Kind.SAVE)

    async def run(self, folder: Folder, command: Kind, report: Callable[[int], None] = lambda _: None) -> Outcome | None:
        """Have one worker carry out a command. None: it has failed, and has ended."""
        assert self.link is not None
        try:
            outcome = await self.workers[folder].run(command, self.link, report)
        except GuestLostError:
            raise
        except FormationError as exc:
            outcome = Outcome(error=exc.message, hint=exc.hint)
        if not outcome.error:
            return outcome
        del self.workers[folder]
        self.lacks_disk |= outcome.lacks_disk
        await self.link.aclose()
        if command is not Kind.SAVE:
            self.outcomes.pop(folder, None)
            self.fail(
                folder, HostError(printable(outcome.error), hint=printable(outcome.hint)), is_restore=command is Kind.WRITE_BACK
            )
        if outcome.is_full and command is not Kind.WRITE_BACK:
            await self.link.remove(folder.share)
        return None

    def fail(self, folder: Folder, error: FormationError, *, is_restore: bool = False) -> None:
        """Note that a folder and its copy differ."""
        text = f"could not be {'restored' if is_restore else 'copied'}: {error.message}"
        self.findings.append(Finding(path=folder.offer.path, text=text, hint=error.hint, is_missing=True))

    def mirrored(self) -> tuple[Mirrored, ...]:
        """Return what the finished mirror has."""
        found = []
        for folder, outcome in self.outcomes.items():
            parts = tuple(path.decode(errors="replace") for path in outcome.paths)
            points = tuple(path.decode(errors="replace") for path in outcome.mount_points)
            inner = folder.covered if parts == ("",) else ()
            for offer in (folder.offer, *inner) if not outcome.unread else ():
                inside = SHARED_FILE if folder.offer.is_file else relative_path(offer, folder.offer) or ""
                directory = os.path.join(files_path(folder.share), inside).rstrip("/")
                found.append(
                    Mirrored(
                        share=offer.name,
                        path=offer.path,
                        mount_point=offer.mount_point,
                        directory=directory,
                        parts=parts,
                        inner_mount_points=points if offer is folder.offer else (),
                    )
                )
        return tuple(found)

    async def _run_all(self, command: Kind) -> None:
        for folder in list(self.workers):
            if (outcome := await self.run(folder, command)) is not None:
                self.outcomes[folder] = outcome


def _findings(folder: Folder, outcome: Outcome, pause: Pause) -> list[Finding]:
    path, findings = folder.offer.path, []
    command = f"formation folder backup {shlex.quote(path)}"
    if outcome.is_outgrown:
        text = "has become too large to be taken for state, so only its databases are protected like a volume"
        findings.append(Finding(path=path, text=text, hint=f"choose with: {command} --state, or --library"))
    if outcome.unread:
        text = f"could not be copied whole: {printable(outcome.unread)} cannot be read"
        findings.append(
            Finding(path=path, text=text, hint="check the permissions, or offer it with: sudo formation folder offer")
        )
    if outcome.paths and pause.failure:
        text = f"may not be copied as it was at one moment: {pause.failure}"
        findings.append(Finding(path=path, text=text, hint=pause.hint, may_pass=True))
    elif outcome.unsteady:
        text = f"may not be copied as it was at one moment: another program kept changing {printable(outcome.unsteady)}"
        findings.append(Finding(path=path, text=text, hint=f"if several apps write there, run: {command} --library"))
    return findings
