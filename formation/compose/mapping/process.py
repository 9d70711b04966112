"""Maps what a service runs: its command, environment, health check, secrets and configs.

Every node can read a VM's spec. A command therefore goes into the VM's secrets if it may contain one.
"""

from __future__ import annotations

import math
import posixpath
import re
from pathlib import Path

import msgspec

from formation.compose.definition import CopiedPath
from formation.compose.load.model import Node
from formation.compose.mapping.draft import Draft
from formation.compose.mapping.host_paths import Content, content_of
from formation.compose.mapping.time_zone import UTC_NAMES, local_zone, zone_file
from formation.core import health
from formation.core.files.user_file import read_user_bytes
from formation.core.linux.signals import SIGNAL_NUMBERS
from formation.core.model.process import STOP_TIMEOUT_S_MAX, ProcessSpec
from formation.core.model.workload.private import PrivateFile
from formation.core.units import KIB, MIB

# Every node keeps ten releases of each app in memory.
_PUBLIC_COMMAND_LENGTH_MAX = 1024
_PUBLIC_WORD_COUNT_MAX = 64
# A shorter value, such as `1` or `on`, occurs in commands by chance.
_SECRET_LENGTH_MIN = 4
_MENTIONS_SECRET = re.compile(r"pass|secret|token|key|auth|://[^/\s]*@|(^|\s)-(p\S|a\s)", re.IGNORECASE)
# A larger config is copied like a bind mount, so that it does not use up the VM's secrets.
_PRIVATE_CONFIG_SIZE_MAX_BYTES = 256 * KIB
_SECRET_SIZE_MAX_BYTES = 1 * MIB
_HEALTH_TIMING = (
    ("interval", "interval_s", 1, health.SECONDS_MAX),
    ("timeout", "timeout_s", 1, health.SECONDS_MAX),
    ("start_period", "start_period_s", 0, health.SECONDS_MAX),
    ("retries", "retries", 1, health.RETRIES_MAX),
)


def map_process(draft: Draft) -> None:
    """Set the environment, and the overrides of the image's command."""
    node = draft.node
    draft.private["env"] = node.value_at("environment", default={})
    words = {name: node.get(key) for name, key in (("entrypoint", "entrypoint"), ("args", "command"))}
    command = {name: tuple(each.plain()) for name, each in words.items() if each is not None}
    if any(_is_private(draft, each) for each in words.values() if each is not None):
        draft.private |= command
        command = {}
    grace = node.get("stop_grace_period")
    process = ProcessSpec(
        entrypoint=command.get("entrypoint"),
        args=command.get("args"),
        # `${UID}:${GID}` without these variables leaves a colon.
        user=re.sub("^:(?=.)", "0:", str(node.value_at("user", default=""))).removesuffix(":"),
        workdir=node.value_at("working_dir", default=""),
        stop_timeout_s=None if grace is None else _clamped(draft, grace, "stop_grace_period", 0, STOP_TIMEOUT_S_MAX),
    )
    if process != ProcessSpec():
        draft.fields["process"] = process
    if text := str(node.value_at("stop_signal", default="")):
        draft.guest["stop_signal"] = _signal_number(draft, text)


def _is_private(draft: Draft, command: Node) -> bool:
    text = " ".join(command.plain())
    return (
        command.is_interpolated
        or len(text) > _PUBLIC_COMMAND_LENGTH_MAX
        or len(command.elements) > _PUBLIC_WORD_COUNT_MAX
        or _MENTIONS_SECRET.search(text) is not None
        or any(len(value) >= _SECRET_LENGTH_MIN and value in text for value in draft.private["env"].values())
    )


def _signal_number(draft: Draft, text: str) -> int:
    name = text.upper().removeprefix("SIG")
    if found := re.fullmatch(r"(RTMIN\+)?([0-9]{1,2})", name):
        return int(found[2]) + (34 if found[1] else 0)
    if name in SIGNAL_NUMBERS:
        return SIGNAL_NUMBERS[name]
    draft.error(draft.at("stop_signal"), f"stop_signal: unknown signal {text[:20]!r}", "write a name such as SIGINT")
    return 0


def _clamped(draft: Draft, node: Node, key: str, low: int, high: int) -> int:
    if node.value > high:
        draft.warn(node, f"{key} is reduced to its limit of {high}{'' if key.endswith('retries') else ' seconds'}")
    return int(max(low, min(high, math.ceil(node.value))))


def map_health(draft: Draft) -> None:
    """Set the health check. The image's check provides what the file leaves out."""
    node, check = draft.at("healthcheck"), draft.setting("health")
    test = draft.node.get("healthcheck", "test")
    words = test.plain() if test else []
    if check is None and (draft.node.value_at("healthcheck", "disable") or words[:1] == ["NONE"]):
        draft.fields["health"] = None
        return
    if node.value_at("start_interval") and not node.get("start_period"):
        message = "healthcheck.start_interval has no effect without healthcheck.start_period, and Docker rejects that"
        draft.warn(draft.at("healthcheck", "start_interval"), message, "add start_period, or remove start_interval")
    timing = {
        name: _clamped(draft, value, f"healthcheck.{key}", low, high)
        for key, name, low, high in _HEALTH_TIMING
        # As in Docker, 0 is the same as no value.
        if (value := draft.node.get("healthcheck", key)) and value.value
    }
    if check is None:
        draft.health_timing = timing
        if not words:
            return
    if check is None and test is not None:
        command = ("/bin/sh", "-c", " ".join(words[1:])) if words[0] == "CMD-SHELL" else tuple(words[1:])
        if not any(words[1:]):
            draft.error(test, "healthcheck.test has no command", "add one, or write `disable: true`")
            return
        if words[0] == "CMD-SHELL" and words[2:]:
            message = "all words after CMD-SHELL are run as one command, whereas Docker runs only the first"
            draft.warn(test, message, "write the command as one text, or begin the list with CMD")
        check = health.HealthCheck(command=command, timeout_s=health.DOCKER_TIMEOUT_S_DEFAULT)
        is_private = _is_private(draft, test)
    else:
        given = draft.settings["health"].node
        is_private = bool(check.command) and _is_private(draft, given.derive([given]))
    if is_private:
        draft.private["health_command"] = check.command
        check = msgspec.structs.replace(check, command=("false",))
    with draft.checking(node):
        draft.fields["health"] = health.check_health(msgspec.structs.replace(check, **timing), what="healthcheck")


def map_files(draft: Draft) -> None:
    """Deliver `secrets`, `configs` and the time zone."""
    for section in ("secrets", "configs"):
        for use in draft.at(section).elements:
            _map_file(draft, section, use)
    if draft.zone_paths or "time_zone" in draft.settings:
        _map_time_zone(draft)


def _map_file(draft: Draft, section: str, use: Node) -> None:
    key, path = use.value_at("source"), posixpath.normpath(use.value_at("target"))
    file = draft.project.section(section)[key].value_at("file")
    if section == "configs" and file and _is_large(Path(file)):
        draft.copied.append(CopiedPath(source=Path(file), path=path, is_read_only=True))
        for name in use.entries.keys() & {"uid", "gid", "mode"}:
            draft.warn(use.entries[name], f"{name} has no effect on config {key}, which is copied as it is")
        return
    owner = {name: str(use.value_at(name)) for name in ("uid", "gid") if use.get(name)}
    if not all(re.fullmatch("[0-9]{1,9}", text) for text in owner.values()):
        draft.error(use, f"the uid and gid of {key} must be numbers", 'write uid: "1000"')
    elif (content := read_resource(draft, section, key)) is not None:
        ids = {name: int(text) for name, text in owner.items()}
        draft.files.append(PrivateFile(path=path, content=content, mode=use.value_at("mode", default=0o444), **ids))


def _is_large(path: Path) -> bool:
    content = content_of(path)
    return content is Content.DIRECTORY or (content is Content.FILE and path.stat().st_size > _PRIVATE_CONFIG_SIZE_MAX_BYTES)


def read_resource(draft: Draft, section: str, key: str) -> bytes | None:
    """Return the content of a secret or config, or report why there is none."""
    content = _read_resource(draft, section, key)
    draft.findings.spend(draft.node.location, size_bytes=len(content or b""))
    return content


def _read_resource(draft: Draft, section: str, key: str) -> bytes | None:
    definition, what = draft.project.section(section)[key], f"{section.removesuffix('s')} {key}"
    for name in ("external", "driver", "template_driver"):
        if definition.value_at(name):
            hint = "give it a file or an environment variable instead"
            draft.error(definition.entries[name], f"{what}: {name} is not supported: it needs Docker Swarm", hint)
            return None
    if file := definition.get("file"):
        with draft.checking(file):
            hint = "create the file, or correct its path"
            return read_user_bytes(Path(file.value), size_max_bytes=_SECRET_SIZE_MAX_BYTES, hint=hint, prefix=f"{what}: ")
    elif content := definition.get("content"):
        return str(content.value).encode(errors="surrogateescape")
    elif variable := definition.get("environment"):
        draft.error(variable, f"{what}: the variable {variable.value} is not set", "set it in the environment or in .env")
    else:
        draft.error(definition, f"{what} has no content", "give it a file or an environment variable")
    return None


def _map_time_zone(draft: Draft) -> None:
    named = (draft.setting("time_zone", ""), draft.mounted_zone, draft.private["env"].get("TZ", ""))
    zone = next((name for name in named if zone_file(name)), "") or local_zone(draft.project.environment)
    if zone in UTC_NAMES:
        return
    taken = {each.path for each in draft.files} | {each.path for each in draft.copied}
    for path in sorted(set(draft.zone_paths or ["/etc/localtime"]) - taken):
        content = zone_file(zone) if path == "/etc/localtime" else f"{zone}\n".encode()
        draft.files.append(PrivateFile(path=path, content=content or b""))
