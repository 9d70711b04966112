"""`formation bugreport`: one archive that tells how a node is, for whoever shall help, without secrets.

Rules: (1) what goes in is named here, thing by thing: no folder is copied, and no guest's log; (2) what people write into
records for their services (environment, descriptions, values) is left out by the field's name; (3) at last every text is
searched for the secrets that this machine holds (keys, tokens and what VMs are given, in each form in which a program may print
them), and these are cut out.

What cannot be had is said in the archive instead: a node that does not answer is when a report is wanted most.
"""

from __future__ import annotations

import base64
import io
import json
import os
import platform
import re
import subprocess
import tarfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from importlib import metadata
from pathlib import Path
from typing import Any

from formation import __version__
from formation.cli.context import Cli
from formation.cli.output import Column, to_json, to_json_line
from formation.core.config import settings_to_toml
from formation.core.errors import DecodeError, FormationError, HostError
from formation.core.secret import SECRETS_SIZE_MAX_BYTES, parse_secrets

UNIT = "formation.service"
# Some hours of a busy node; an archive that a mail takes.
LOG_LINES_MAX = 20_000
# All that a node keeps itself.
_NODE_LOG_LINES = 2000
_JOURNAL_DEADLINE_S = 60.0
EVENTS_SINCE = "6h"
HIDDEN = "[left out]"
_HIDDEN_FIELDS = frozenset({"env", "descriptions", "text", "value", "note", "secrets"})
_CUT = "[secret]"
# Shorter ones are found in many texts that do not tell them.
_SECRET_SIZE_MIN_BYTES = 6
_HEX = re.compile(rb"\b(?:[0-9a-fA-F]{2}){16,}\b")

_ANSWERS = {
    "status": "/v1/status",
    "doctor": "/v1/doctor",
    "state": "/v1/state",
    "voters": "/v1/voters",
    "peers": "/v1/peers",
    "nodes": "/v1/nodes",
    "vms": "/v1/vms",
    "images": "/v1/images",
    "net": "/v1/net",
    "mesh": "/v1/net/mesh",
    "dns": "/v1/dns",
}
"""Name in the archive → what the node is asked."""


def write_report(cli: Cli, out: Path | None) -> None:
    """Write the archive, and say where it is.

    Raises:
      HostError: it cannot be written there.
    """
    path = out or Path(time.strftime("formation-bugreport-%Y%m%d-%H%M%S.tar.gz"))
    cut = _cutter(_secrets(cli))
    files = {name: cut(text) for name, text in _texts(cli)}
    try:
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            _write(file, files)
    except OSError as exc:
        raise HostError(f"cannot write {path}: {exc.strerror}", hint="choose another place with --out") from exc
    shown = {"path": str(path), "files": sorted(files), "size_bytes": path.stat().st_size}
    cli.out.record(shown, (Column("Written", lambda row: str(row["path"])),), name="path")
    cli.out.hint("It names nodes, accounts, VMs and addresses. Read it before you send it: tar -xOf FILE | less")


def _texts(cli: Cli) -> Iterator[tuple[str, str]]:
    yield "about.json", to_json(_about())
    yield "packages.txt", "".join(sorted(f"{each.name} {each.version}\n" for each in metadata.distributions()))
    yield _told("settings.toml", lambda: settings_to_toml(cli.settings))
    for name, path in _ANSWERS.items():
        yield _told(f"{name}.json", partial(_answer, cli, path))
    yield _told("metrics.txt", lambda: b"".join(cli.client.stream("/metrics")).decode())
    yield _told("events.jsonl", lambda: "".join(_events(cli)))
    yield _told("log.txt", partial(_log, cli))


def _answer(cli: Cli, path: str) -> str:
    return to_json(without_hidden(cli.client.get(path)))


def _told(name: str, tell: Callable[[], str]) -> tuple[str, str]:
    """A file, or why there is none."""
    try:
        return name, tell()
    except FormationError as error:
        return f"{name}.missing", f"{error.message}\n{error.hint}\n"


def _about() -> dict[str, Any]:
    return {
        "version": __version__,
        "python": platform.python_version(),
        "system": " ".join(platform.uname()[i] for i in (0, 2, 3, 4)),
        "distribution": platform.freedesktop_os_release().get("PRETTY_NAME", "") if Path("/etc/os-release").exists() else "",
        "is_root": os.geteuid() == 0,
        "made": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
    }


def _events(cli: Cli) -> Iterator[str]:
    for event in cli.client.events({"follow": "0", "since": EVENTS_SINCE}):
        if event is not None and event.kind:
            yield to_json_line(without_hidden(event.data)) + "\n"


def _log(cli: Cli) -> str:
    """By systemd, which has the runs before as well; else what the node itself remembers."""
    try:
        return _journal()
    except HostError:
        with suppress(FormationError):
            return b"".join(cli.client.stream("/v1/log", {"tail": str(_NODE_LOG_LINES)})).decode(errors="replace")
        raise


def _journal() -> str:
    """What the node wrote, where systemd keeps it.

    Raises:
      HostError: it does not, or not for us to read.
    """
    command = ("journalctl", "--unit", UNIT, "--output", "cat", "--no-pager", "--quiet", "--lines", str(LOG_LINES_MAX))
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, errors="replace", timeout=_JOURNAL_DEADLINE_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as exc:
        raise HostError(f"the journal cannot be read: {exc}", hint="add what the node printed by hand") from exc
    if done.returncode or not done.stdout:
        why = done.stderr.strip() or "no such service has run"
        raise HostError(f"the journal has nothing of {UNIT}: {why}", hint="add what the node printed by hand")
    return done.stdout


def without_hidden(value: Any) -> Any:
    """An answer of the API without what people write into it for their services; names of variables stay."""
    if isinstance(value, Mapping):
        return {name: _hidden(item) if name in _HIDDEN_FIELDS else without_hidden(item) for name, item in value.items()}
    return [without_hidden(item) for item in value] if isinstance(value, list) else value


def _hidden(value: Any) -> Any:
    return dict.fromkeys(value, HIDDEN) if isinstance(value, Mapping) else HIDDEN if value else value


def _secrets(cli: Cli) -> set[bytes]:
    """What this machine's secret files hold, as far as we may read them: what we may not, cannot have come in by us."""
    data = cli.path("node.data_dir")
    named = [cli.path(name) for name in ("client.account_key", "node.network_key", "node.api_certificate") if cli.setting(name)]
    kept = [path for form in ("*.key", "*/*.key", "*.token", "*.pem") for path in data.glob(form)]
    found: set[bytes] = set()
    for path in (*named, *cli.path("client.account_key").parent.glob("*.key"), *kept):
        text = _read(path)
        # The first line of a key file says what it is.
        found |= {line for line in text.splitlines() if not line.startswith(b"formation-")}
        found |= {bytes.fromhex(digits.decode()) for digits in _HEX.findall(text)}
    for path in data.glob("vms/secrets/*"):
        for value in _values(_read(path)):
            found |= {value, *value.splitlines()}
    return {secret.strip() for secret in found if len(secret.strip()) >= _SECRET_SIZE_MIN_BYTES}


def _read(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            return file.read(SECRETS_SIZE_MAX_BYTES)
    except OSError:
        return b""


def _values(data: bytes) -> list[bytes]:
    try:
        return [secret.value for secret in parse_secrets(data).secrets]
    except DecodeError:
        return []


def _cutter(secrets: set[bytes]) -> Callable[[str], str]:
    """Cuts secrets out of a text, in each form in which a program may have printed them."""
    # The longest first: one may begin like another.
    forms = sorted({form for secret in secrets for form in _forms(secret)}, key=len, reverse=True)

    def cut(text: str) -> str:
        for form in forms:
            text = text.replace(form, _CUT)
        return text

    return cut


def _forms(secret: bytes) -> Iterator[str]:
    shown = repr(secret)[2:-1]
    # As Python shows bytes, and that in JSON; as a list of numbers.
    yield from (secret.hex(), secret.hex().upper(), shown, shown.replace("\\", "\\\\"), ", ".join(map(str, secret)))
    for encode in (base64.b64encode, base64.urlsafe_b64encode, base64.b32encode):
        yield encode(secret).decode().rstrip("=")
    text = secret.decode("utf-8", "ignore")
    if text.encode() == secret:
        # As it is, and in JSON.
        yield from (text, json.dumps(text)[1:-1], json.dumps(text, ensure_ascii=False)[1:-1])


def _write(file: Any, files: Mapping[str, str]) -> None:
    with tarfile.open(fileobj=file, mode="w:gz") as archive:
        for name, text in files.items():
            data = f"{text.rstrip()}\n".encode("utf-8", "replace")
            member = tarfile.TarInfo(f"formation-bugreport/{name}")
            member.size, member.mtime, member.mode = len(data), int(time.time()), 0o600
            archive.addfile(member, io.BytesIO(data))
