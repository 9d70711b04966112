"""How far an app's move from or to Docker has got. Each is one value of the account, so it outlasts the command."""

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
from formation.core.model.workload.docker_moves import HANDOVER_KEY_PREFIX, MOVE_KEY_PREFIX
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


class HandoverRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A move to Docker. It is written before each phase begins."""

    phase: Literal["copying", "starting", "done"]
    """From `starting` on, the app is down here, and Docker has all its data."""
    release: int
    """The app's newest release. A later one means that the app has been deployed here again."""
    running: tuple[str, ...]
    """The services that ran when the first attempt began."""
    volumes: tuple[str, ...]
    """The account's volumes whose data Docker gets."""
    incomplete: tuple[str, ...] = ()
    """The volumes of Docker that are being filled, and that no container has had."""
    kept: dict[str, str] = {}
    """Maps each volume in which an attempt has kept Docker's earlier data to what the user knew that data as."""


def read_handover(session: AppSession) -> HandoverRecord | None:
    """Return the record of the app's last move to Docker, if there is one."""
    with suppress(msgspec.DecodeError, UnicodeDecodeError):
        value = read_value(ImageSession(session.api, lambda: session.signer), _handover_key(session))
        return msgspec.json.decode(value, type=HandoverRecord)
    return None


def write_handover(session: AppSession, record: HandoverRecord | None) -> None:
    """Store the record, or remove it."""
    session.put(_handover_key(session), None if record is None else msgspec.json.encode(record))


def is_handed_over(record: HandoverRecord | None, observed: Observed) -> bool:
    """Whether Docker has got all of an app's data, and the app has not been deployed here since."""
    return record is not None and record.phase != "copying" and record.release == observed.number and not observed.members()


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
    if (handover := read_handover(session)) is not None:
        volumes = tuple(row["name"] for row in session.volumes() if row["name"] in handover.volumes)
        write_handover(session, HandoverRecord(phase="done", release=-1, running=(), volumes=volumes) if volumes else None)


def handover_questions(session: AppSession, observed: Observed) -> Iterator[str]:
    """Ask before an ordinary deployment starts services on the data that a move to Docker has left."""
    if observed.releases and not observed.members() and is_handed_over(read_handover(session), observed):
        yield (
            f"{session.name} was moved to Docker, so it may still run there, and its data here is outdated "
            "(to move it back, run: formation up --from-docker)"
        )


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
    return MOVE_KEY_PREFIX + session.name


def _handover_key(session: AppSession) -> str:
    return HANDOVER_KEY_PREFIX + session.name
