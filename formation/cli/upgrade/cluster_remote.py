"""Has one other machine run its own upgrade command, and follows that through the restart of its node."""

from __future__ import annotations

import time
from base64 import b64encode
from contextlib import suppress
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path

from formation.api.node import LIST_NODES
from formation.api.upgrade import (
    INSTALL_VERB,
    PIECE_SIZE_MAX_BYTES,
    REQUEST_UPGRADE,
    UNDO_VERB,
    WHEEL_SIZE_MAX_BYTES,
    UpgradeRun,
)
from formation.cli.framework.context import Cli
from formation.cli.framework.terminal_text import printable
from formation.cli.upgrade.cluster_plan import Machine
from formation.cli.upgrade.cluster_survey import read_report, sign
from formation.core.errors import FormationError, UnavailableError, error_from_code
from formation.core.files.user_file import read_user_bytes
from formation.core.model.trial_period import running_version
from formation.core.units import format_duration
from formation.packaging.versions.wheel import Wheel
from formation.releases import Capability

POLL_S = 1.0
# A node has 15 minutes to start, and the old version as long again if the new one fails.
SILENCE_S_MAX = 35 * 60.0
# A small machine may have to compile packages.
RUN_S_MAX = 3 * 3600.0
# A machine switches back within five and a half minutes. Only after that has a version that cannot report passed its checks.
SILENT_VERSION_S = 360.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Upload:
    """A wheel in memory, so that every machine gets the same bytes."""

    data: bytes
    file_digest: str
    code_digest: str
    """What a machine that runs it reports. Two builds of the same code have the same."""


def read_upload(path: Path) -> Upload:
    """Read a wheel. Raises UsageError."""
    data = read_user_bytes(path, size_max_bytes=WHEEL_SIZE_MAX_BYTES, hint="give a wheel of Formation")
    return Upload(data=data, file_digest=sha256(data).hexdigest(), code_digest=Wheel.read(path).identity.digest)


def upgrade_remote(cli: Cli, machine: Machine, wheel: Upload | None) -> None:
    """Install a wheel on a machine, or with None undo its latest upgrade. Raises that machine's own error."""
    challenge = read_report(cli, machine)["challenge"]
    if wheel is None:
        _post(cli, machine, sign(cli, UNDO_VERB, machine, challenge=challenge))
    else:
        for offset in range(0, len(wheel.data), PIECE_SIZE_MAX_BYTES):
            # One permit could expire during a slow upload.
            permit = sign(cli, INSTALL_VERB, machine, challenge=challenge, digest=wheel.file_digest)
            end = offset + PIECE_SIZE_MAX_BYTES
            data = b64encode(wheel.data[offset:end]).decode()
            _post(cli, machine, permit, offset=offset, data=data, is_last=end >= len(wheel.data))
    run = _follow(cli, machine, challenge)
    if run is not None and run["state"] == "failed":
        error = run.get("error") or {"code": "", "message": "the upgrade failed", "hint": ""}
        raise error_from_code(error["code"], error["message"], error["hint"])


def _post(cli: Cli, machine: Machine, permit: bytes, **fields: object) -> None:
    cli.own_client.post(REQUEST_UPGRADE, machine.node_id, body={"permit": b64encode(permit).decode(), **fields})


def _follow(cli: Cli, machine: Machine, run_id: str) -> UpgradeRun | None:
    """Print the command's output, and return its result; None if the machine now runs a version that cannot report it."""
    shown_count, began_s = 0, time.monotonic()
    heard_s = began_s
    silent_since_s: float | None = None
    while (now_s := time.monotonic()) - began_s < RUN_S_MAX and now_s - heard_s < SILENCE_S_MAX:
        time.sleep(POLL_S)
        try:
            run = read_report(cli, machine)["run"]
        except FormationError:
            # Its node is restarting, and may be the connected one.
            if not _runs_silent_version(cli, machine):
                silent_since_s = None
            elif silent_since_s is None:
                silent_since_s = now_s
                wait = format_duration(SILENT_VERSION_S)
                cli.out.remark(f"  That version cannot report its checks. Waiting {wait} to see that it stays.")
            elif now_s - silent_since_s >= SILENT_VERSION_S:
                return None
            continue
        heard_s, silent_since_s = now_s, None
        if run is None or run["id"] != run_id:
            raise UnavailableError("the result of the upgrade is lost, or another one has begun", hint="run the command again")
        new_count = run["line_count"] - shown_count
        for line in run["lines"][-new_count:] if new_count > 0 else ():
            cli.out.remark(f"  {printable(line)}")
        if run["state"] != "running":
            return run
        shown_count = run["line_count"]
    raise UnavailableError(
        f"no result has arrived after {format_duration(now_s - began_s)}",
        hint="the machine switches back by itself if the new version fails; check it with formation status",
    )


def _runs_silent_version(cli: Cli, machine: Machine) -> bool:
    with suppress(FormationError):
        for node in cli.own_client.fetch(LIST_NODES):
            if node["node_id"] == machine.node_id:
                return node["live"] and Capability.REMOTE_UPGRADES.is_absent_from(running_version(node["version"]))
    return False
