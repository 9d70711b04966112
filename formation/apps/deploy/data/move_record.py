"""How far an app's move from Docker has got. It is one value of the account, so it outlasts the command."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Literal

import msgspec

from formation.apps.engine.session import AppSession
from formation.apps.planning.observed import Observed
from formation.client.images.lookup import read_value
from formation.client.images.session import ImageSession
from formation.core.app import is_auxiliary
from formation.core.spec import Desired


class FormerContainer(msgspec.Struct, frozen=True, kw_only=True):
    """A container of Docker as the move has found it."""

    was_running: bool
    restart: str
    started_at: str


class MoveRecord(msgspec.Struct, frozen=True, kw_only=True):
    """It is written before each phase begins."""

    phase: Literal["copying", "starting", "done", "undone"]
    """From `starting` on, the volumes are complete. At `undone`, Docker has the app again."""
    release: int
    """The newest release that the move may have made. A later one means that the owner has gone on without it."""
    containers: dict[str, FormerContainer]
    """By id."""
    volumes: tuple[str, ...]
    """The account's volumes that get Docker's data."""


def read_move(session: AppSession) -> MoveRecord | None:
    """Return the record of the app's last move, if there is one."""
    with suppress(msgspec.DecodeError, UnicodeDecodeError):
        value = read_value(ImageSession(session.api, lambda: session.signer), _key(session))
        return msgspec.json.decode(value, type=MoveRecord)
    return None


def write_move(session: AppSession, record: MoveRecord | None) -> None:
    """Store the record, or remove it."""
    session.put(_key(session), None if record is None else msgspec.json.encode(record))


def forget_move(session: AppSession) -> None:
    """Forget the move of an app whose history is deleted, except which of the remaining volumes have a copy from Docker."""
    if (record := read_move(session)) is not None:
        volumes = tuple(row["name"] for row in session.volumes() if row["name"] in record.volumes)
        write_move(session, MoveRecord(phase="undone", release=0, containers={}, volumes=volumes) if volumes else None)


def unfinished_move_questions(session: AppSession, observed: Observed) -> Iterator[str]:
    """Ask before an ordinary deployment starts services on what an unfinished move has left."""
    if not observed.releases or has_started(observed):
        return
    record = read_move(session)
    if record is None:
        return
    if record.volumes and record.phase in ("copying", "undone") and observed.number <= record.release:
        yield (
            f"the move of {session.name} from Docker was not finished, so its data here is incomplete or outdated "
            "(to copy it again, run: formation up --from-docker)"
        )


def has_started(observed: Observed) -> bool:
    """Whether any of an app's services runs, or is meant to."""
    specs = (vm.spec for vm in observed.members())
    return any(spec.desired is not Desired.STOPPED and not spec.is_in_maintenance and not is_auxiliary(spec) for spec in specs)


def _key(session: AppSession) -> str:
    return f"app-move/{session.name}"
