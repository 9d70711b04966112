"""`formation bugreport`: write an archive of a node's diagnostics, without secrets.

Rules: (1) every item in the archive is listed here; no directory or guest log is copied. (2) User-supplied fields (environment,
descriptions, values) are redacted by name. (3) Finally, this machine's keys, tokens and VM secrets are removed from every text,
in each encoding in which a program might print them.

An item that cannot be collected is replaced by the reason, because a report is needed most when the node does not respond.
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
from formation.api.host import RUN_DOCTOR
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column, to_json, to_json_line
from formation.core.config import settings_to_toml
from formation.core.errors import DecodeError, FormationError, HostError
from formation.core.model.secret import SECRETS_SIZE_MAX_BYTES, parse_secrets, split_stored

UNIT = "formation.service"
# Several hours of a busy node, and still small enough to email.
LOG_LINES_MAX = 20_000
# The size of the node's in-memory log.
_NODE_LOG_LINES = 2000
_JOURNAL_DEADLINE_S = 60.0
EVENTS_SINCE = "6h"
HIDDEN = "[left out]"
_HIDDEN_FIELDS = frozenset({"env", "descriptions", "text", "value", "note", "secrets"})
_CUT = "[secret]"
# Shorter secrets would match unrelated text.
_SECRET_SIZE_MIN_BYTES = 6
# Each line of a private file is searched for in the whole report. A larger one is a program or a page, not a key.
_FILE_SIZE_MAX_BYTES = 16 * 1024
_HEX = re.compile(rb"\b(?:[0-9a-fA-F]{2}){16,}\b")

_API_PATHS = {
    "status": "/v1/status",
    "doctor": RUN_DOCTOR.path,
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
"""Maps a file name in the archive to the API path that supplies it."""


def write_report(cli: Cli, out: Path | None) -> None:
    """Write the archive and print its path. Raises HostError if it cannot be written."""
    path = out or Path(time.strftime("formation-bugreport-%Y%m%d-%H%M%S.tar.gz"))
    redact = _redactor(_secrets(cli))
    files = {name: redact(text) for name, text in _texts(cli)}
    try:
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            _write(file, files)
    except OSError as exc:
        raise HostError(f"cannot write {path}: {exc.strerror}", hint="choose another path with --out") from exc
    shown = {"path": str(path), "files": sorted(files), "size_bytes": path.stat().st_size}
    cli.out.record(shown, (Column("Written", lambda _: str(path)),), name="path")
    cli.out.hint("The report names nodes, accounts, VMs and addresses. Review it before sending: tar -xOf FILE | less")


def _texts(cli: Cli) -> Iterator[tuple[str, str]]:
    yield "about.json", to_json(_about())
    yield "packages.txt", "".join(sorted(f"{each.name} {each.version}\n" for each in metadata.distributions()))
    yield _collect("settings.toml", lambda: settings_to_toml(cli.settings))
    for name, path in _API_PATHS.items():
        yield _collect(f"{name}.json", partial(_fetch, cli, path))
    yield _collect("metrics.txt", lambda: b"".join(cli.client.stream("/metrics")).decode())
    yield _collect("events.jsonl", lambda: "".join(_events(cli)))
    yield _collect("log.txt", partial(_log, cli))


def _fetch(cli: Cli, path: str) -> str:
    timeout_s = RUN_DOCTOR.timeout_s if path == RUN_DOCTOR.path else None
    return to_json(redact_fields(cli.client.get(path, timeout_s=timeout_s)))


def _collect(name: str, read_text: Callable[[], str]) -> tuple[str, str]:
    """Return a file's name and text, or a `.missing` file with the reason why it could not be collected."""
    try:
        return name, read_text()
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
            yield to_json_line(redact_fields(event.data)) + "\n"


def _log(cli: Cli) -> str:
    """Read the node's log from the journal, which includes earlier runs, or else from the node's memory."""
    try:
        return _journal()
    except HostError:
        with suppress(FormationError):
            return b"".join(cli.client.stream("/v1/log", {"tail": str(_NODE_LOG_LINES)})).decode(errors="replace")
        raise


def _journal() -> str:
    """Read the node's log from the systemd journal. Raises HostError if it is empty or unreadable."""
    command = ("journalctl", "--unit", UNIT, "--output", "cat", "--no-pager", "--quiet", "--lines", str(LOG_LINES_MAX))
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, errors="replace", timeout=_JOURNAL_DEADLINE_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as exc:
        raise HostError(f"cannot read the journal: {exc}", hint="attach the node's output yourself") from exc
    if done.returncode or not done.stdout:
        why = done.stderr.strip() or "the service has never run"
        raise HostError(f"the journal has no entries for {UNIT}: {why}", hint="attach the node's output yourself")
    return done.stdout


def redact_fields(value: Any) -> Any:
    """Redact the user-supplied fields of an API response. Variable names are kept."""
    if isinstance(value, Mapping):
        return {name: _hidden(item) if name in _HIDDEN_FIELDS else redact_fields(item) for name, item in value.items()}
    return [redact_fields(item) for item in value] if isinstance(value, list) else value


def _hidden(value: Any) -> Any:
    return dict.fromkeys(value, HIDDEN) if isinstance(value, Mapping) else HIDDEN if value else value


def _secrets(cli: Cli) -> set[bytes]:
    """Collect the contents of this machine's secret files. Unreadable files are skipped: we cannot have leaked those."""
    data = cli.path("node.data_dir")
    named = [cli.path(name) for name in ("client.account_key", "node.network_key", "node.api_certificate") if cli.setting(name)]
    kept = [path for form in ("*.key", "*/*.key", "*.token", "*.pem") for path in data.glob(form)]
    found: set[bytes] = set()
    for path in (*named, *cli.path("client.account_key").parent.glob("*.key"), *kept):
        text = _read(path)
        # The first line of a key file is only a format marker.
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


def _values(content: bytes) -> list[bytes]:
    try:
        secrets = parse_secrets(split_stored(content)[1])
    except DecodeError:
        return []
    private = secrets.private
    texts = (*private.env.values(), *(private.entrypoint or ()), *(private.args or ()), *private.health_command)
    options = (each.partition("=")[2] for volume in (private.nas_options or {}).values() for each in volume)
    texts += (*(private.labels or {}).values(), *options)
    files = (file.content for file in private.files if len(file.content) <= _FILE_SIZE_MAX_BYTES)
    return [*(secret.value for secret in secrets.named), *(text.encode() for text in texts), *files]


def _redactor(secrets: set[bytes]) -> Callable[[str], str]:
    """Build a function that removes every likely encoding of the secrets from a text."""
    # Longest first, because one secret may be a prefix of another.
    forms = sorted({form for secret in secrets for form in _forms(secret)}, key=len, reverse=True)

    def redact(text: str) -> str:
        for form in forms:
            text = text.replace(form, _CUT)
        return text

    return redact


def _forms(secret: bytes) -> Iterator[str]:
    shown = repr(secret)[2:-1]
    # Hex, a Python bytes literal, that literal inside JSON, and a list of numbers.
    yield from (secret.hex(), secret.hex().upper(), shown, shown.replace("\\", "\\\\"), ", ".join(map(str, secret)))
    for encode in (base64.b64encode, base64.urlsafe_b64encode, base64.b32encode):
        yield encode(secret).decode().rstrip("=")
    text = secret.decode("utf-8", "ignore")
    if text.encode() == secret:
        # Plain text, and text inside JSON.
        yield from (text, json.dumps(text)[1:-1], json.dumps(text, ensure_ascii=False)[1:-1])


def _write(file: Any, files: Mapping[str, str]) -> None:
    with tarfile.open(fileobj=file, mode="w:gz") as archive:
        for name, text in files.items():
            data = f"{text.rstrip()}\n".encode("utf-8", "replace")
            member = tarfile.TarInfo(f"formation-bugreport/{name}")
            member.size, member.mtime, member.mode = len(data), int(time.time()), 0o600
            archive.addfile(member, io.BytesIO(data))
