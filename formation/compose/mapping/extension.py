"""Parses `x-formation`. The tables here also generate its reference in docs/reference/compose.md.

Interpolation turns numbers and booleans into text, so every parser accepts both.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from formation.compose.load.model import InvalidValueError, Node, Report
from formation.compose.load.values import parse_boolean, parse_duration, parse_size
from formation.compose.mapping.key_check import EXTENSION, suggestion
from formation.compose.mapping.time_zone import zone_file
from formation.core import spec
from formation.core.app import SERVICE_COUNT_MAX
from formation.core.errors import UsageError
from formation.core.health import parse_health
from formation.core.ids import check_label
from formation.core.model import copies
from formation.core.model.gpu import parse_gpus
from formation.core.model.ingress import why_not_published
from formation.core.model.restriction import ONLY_ON_COUNT_MAX
from formation.core.model.workload import update_policy
from formation.core.model.workload.host.lan import ADDRESS_PATTERN
from formation.core.model.workload.job import JOB_TIMEOUT_S_MAX
from formation.core.model.workload.sleep import SLEEP_AFTER_S_MAX
from formation.core.scaling import TARGET_CPU_PERCENT_MAX, TARGET_CPU_PERCENT_MIN, parse_replicas
from formation.core.share import check_share_name
from formation.core.units import GIB, MIB, format_duration, format_size, parse_duration_s

ROUTE_COUNT_MAX = 8
# A disk monitor lists every disk of its host.
OMISSION_COUNT_MAX = 128
# Parsers of `core` start their messages with this, and the caller puts the key's path in its place.
_WHAT = "value"


@dataclass(frozen=True, slots=True)
class Option:
    """A key of `x-formation`."""

    parse: Callable[[Node], Any]
    example: str
    meaning: str
    is_inherited: bool = False
    """Whether the top level can give it a default."""


@dataclass(frozen=True, slots=True)
class Setting:
    """A parsed value, and where it was written."""

    value: Any
    node: Node
    is_default: bool = False
    """It comes from the top level."""


def _text(node: Node) -> str:
    if node.value is None or isinstance(node.value, list | dict):
        raise InvalidValueError("expected a single value")
    return str(node.value).lower() if isinstance(node.value, bool) else str(node.value)


def _texts(node: Node, count_max: int = ROUTE_COUNT_MAX) -> tuple[str, ...]:
    texts = tuple(dict.fromkeys(map(_text, node.elements if isinstance(node.value, list) else [node])))
    if len(texts) > count_max or "" in texts:
        raise InvalidValueError(f"expected at most {count_max} values, none of them empty")
    return texts


def _to_integer(text: str, low: int, high: int) -> int:
    if not re.fullmatch(r"[0-9]{1,9}", text) or not low <= int(text) <= high:
        raise InvalidValueError(f"expected a whole number from {low} to {high}")
    return int(text)


def _integer(low: int, high: int) -> Callable[[Node], int]:
    return lambda node: _to_integer(_text(node), low, high)


def _size(node: Node, *, unit: int, low: int, high: int) -> int:
    text = _text(node)
    if text[-1:].isdigit():
        raise InvalidValueError("expected a size with a unit")
    size = math.ceil(parse_size(text) / unit)
    if not low <= size <= high:
        raise InvalidValueError(f"expected {format_size(low * unit)} to {format_size(high * unit)}")
    return size


def _seconds(node: Node, *, low: int, high: int) -> int:
    text = _text(node)
    seconds = math.ceil(parse_duration_s(text, what=_WHAT) if text.endswith("d") else parse_duration(text))
    if not low <= seconds <= high:
        raise InvalidValueError(f"expected {low}s to {format_duration(high)}")
    return seconds


def _choice(*choices: str) -> Callable[[Node], str]:
    def parse(node: Node) -> str:
        if _text(node) not in choices:
            raise InvalidValueError(f"expected {' or '.join(choices)}")
        return _text(node)

    return parse


def _boolean(node: Node) -> bool:
    return parse_boolean(_text(node))


def _label(node: Node) -> str:
    return check_label(_text(node), what=_WHAT)


def _hostnames(node: Node) -> tuple[str, ...]:
    names = tuple(dict.fromkeys(text.lower() for text in _texts(node)))
    for name in names:
        if name.isdigit() or why_not_published(name):
            raise InvalidValueError(f"{name[:80]!r} is not a full hostname")
    return names


def _tcp_ports(node: Node) -> tuple[tuple[int, int], ...]:
    pairs = (text.split(":", 1) for text in _texts(node))
    return tuple((_to_integer(pair[0], 1, spec.PORT_MAX), _to_integer(pair[-1], 1, spec.PORT_MAX)) for pair in pairs)


def _require(node: Node) -> dict[str, str]:
    if isinstance(node.value, dict):
        return spec.check_labels({name: _text(value) for name, value in node.entries.items()}, what=_WHAT)
    return spec.parse_labels(_texts(node, spec.LABEL_COUNT_MAX), what=_WHAT)


def _failover(node: Node) -> int:
    return 0 if _text(node) in ("off", "false") else _seconds(node, low=spec.FAILOVER_S_MIN, high=spec.FAILOVER_S_MAX)


def _sleep_after(node: Node) -> int:
    return 0 if _text(node) in ("off", "false", "0") else _seconds(node, low=1, high=SLEEP_AFTER_S_MAX)


def _gpus(node: Node) -> dict[str, int]:
    texts = _texts(node)
    return {} if texts == ("none",) else parse_gpus(texts, what=_WHAT)


def _time_zone(node: Node) -> str:
    if zone_file(_text(node)) is None:
        raise InvalidValueError(f"unknown time zone {_text(node)[:64]!r}")
    return _text(node)


def _lan_address(node: Node) -> str:
    text = "off" if _text(node) == "false" else _text(node)
    if not re.fullmatch(f"dhcp|off|{ADDRESS_PATTERN}", text):
        raise InvalidValueError("expected an IPv4 address, dhcp or off")
    return text


def _mounts(node: Node) -> dict[str, Node]:
    if not isinstance(node.value, dict):
        raise InvalidValueError("expected a mapping from paths in the guest")
    return node.entries


def _update_mode(node: Node) -> str:
    return "off" if _text(node) == "false" else _choice("apply", "notify", "off")(node)


def _check_command(node: Node) -> tuple[str, ...]:
    if any(each.is_interpolated for each in (node, *node.elements)):
        raise InvalidValueError("every node can read it, so write $$NAME for a variable of the service")
    return tuple(map(_text, node.elements)) if isinstance(node.value, list) else update_policy.shell_check(_text(node))


_disk_gib = partial(_size, unit=GIB, low=1, high=spec.DISK_GIB_MAX)

SERVICE_OPTIONS = {
    "hostname": Option(
        _hostnames, "shop.example.org", "one or more hostnames on the [ingress](ingress.md), for HTTP and HTTPS"
    ),
    "port": Option(_integer(1, spec.PORT_MAX), "8000", "the guest port for `hostname`, if `ports` and `expose` leave it open"),
    "tls": Option(_choice("terminate", "passthrough"), "passthrough", "whether the ingress or the service has the certificate"),
    "https_redirect": Option(_boolean, "false", "whether HTTP is [redirected](ingress.md#redirect-to-https) to HTTPS"),
    "private": Option(
        _boolean, "true", "only the [LAN and the mesh](ingress.md#private-hostnames) may use `hostname` and `tcp`"
    ),
    "proxy_protocol": Option(_boolean, "true", "the ingress sends a PROXY protocol v2 header"),
    "tcp": Option(_tcp_ports, '["32000:5432"]', "TCP ports on the ingress, as `PORT` or `PORT:GUEST_PORT`"),
    "lan_address": Option(
        _lan_address, "192.168.1.5", "its own [address on the LAN](ports.md#an-address-on-the-lan), or `dhcp` or `off`"
    ),
    "vm": Option(_choice("shared", "own"), "own", "whether it runs in the [app VM](#app-vms) or in its own VM", True),
    "cpus": Option(_integer(1, spec.VCPUS_MAX), "2", "vCPUs", True),
    "memory": Option(
        partial(_size, unit=MIB, low=spec.MEMORY_MIB_MIN, high=spec.MEMORY_MIB_MAX), "2GiB", "the service's memory", True
    ),
    "disk": Option(
        _disk_gib, "4GiB", "the root disk, which holds what the service writes outside its volumes; by default it grows", True
    ),
    "volume_size": Option(_disk_gib, "20GiB", "the size of each volume that has none of its own; by default they grow", True),
    "gpus": Option(_gpus, "RTX5090:2", "[GPUs](devices.md) by model, or `none`"),
    "mounts": Option(_mounts, "{/media: {share: media}}", "what becomes of [a mount](#data), by its path in the guest"),
    "without": Option(
        partial(_texts, count_max=OMISSION_COUNT_MAX), "[pid, /dev/kmsg]", "devices, `pid` or `ipc` to leave out"
    ),
    "require": Option(_require, "{region: eu}", "labels that the node must have", True),
    "only_on": Option(
        partial(_texts, count_max=ONLY_ON_COUNT_MAX), "[attic, cellar]", "the only nodes that get its data", True
    ),
    "apart": Option(_label, "databases", "no two VMs of this group run on one node", True),
    "spread": Option(_label, "shop", "VMs of this group prefer different nodes", True),
    "replicas": Option(lambda node: parse_replicas(_text(node), what=_WHAT), "2..8", "a count, or a range to scale within"),
    "target_cpu": Option(_integer(TARGET_CPU_PERCENT_MIN, TARGET_CPU_PERCENT_MAX), "60", "the percentage that scaling aims at"),
    "health": Option(lambda node: parse_health(_text(node), what=_WHAT), "http:80/healthz", "replaces `healthcheck.test`"),
    "copies": Option(
        _integer(0, copies.COPY_COUNT_MAX), "2", "the number of other nodes with a [copy](durability.md#copies)", True
    ),
    "copy_every": Option(
        partial(_seconds, low=copies.COPY_EVERY_S_MIN, high=copies.COPY_EVERY_S_MAX), "30s", "the time between copies", True
    ),
    "keep_hourly": Option(
        _integer(0, copies.HOURLY_COUNT_MAX), "48", "the hours of which a [backup](backups.md) is kept", True
    ),
    "keep_daily": Option(_integer(0, copies.DAILY_COUNT_MAX), "30", "the days of which a backup is kept", True),
    "keep_deleted": Option(
        partial(_seconds, low=0, high=copies.KEEP_DELETED_S_MAX), "30d", "how long backups outlive the VM", True
    ),
    "failover": Option(_failover, "2m", "when another node [takes over](durability.md), or `off`, the default with data", True),
    "when_cut_off": Option(
        _choice(*spec.WhenCutOff),
        "stop",
        "`stop`, or `run` twice, the default without data",
        True,
    ),
    "sleep_after": Option(_sleep_after, "5m", "the time without traffic after which it [sleeps](resources.md#sleep), or `off`"),
    "job": Option(_boolean, "true", "the service is a [job](vms.md#jobs), which runs to completion"),
    "schedule": Option(_text, '"0 3 * * *"', "runs it as a job at these times"),
    "timeout": Option(partial(_seconds, low=1, high=JOB_TIMEOUT_S_MAX), "1h", "the longest run of a job"),
    "time_zone": Option(_time_zone, "Europe/Berlin", "the zone of `schedule` and of `/etc/localtime`", True),
}
VOLUME_OPTIONS = {
    "size": Option(_disk_gib, "50GiB", "the volume's size; by default it grows"),
    "share": Option(lambda node: check_share_name(_text(node), what=_WHAT), "media", "mounts this share in its place"),
}
MOUNT_OPTIONS = {
    **VOLUME_OPTIONS,
    "volume": Option(_label, "old-data", "mounts this existing volume of the account"),
}
UPDATE_OPTIONS = {
    "mode": Option(_update_mode, "apply", "`apply` new images, only `notify` of them, or `off`"),
    "window": Option(
        lambda node: update_policy.check_window(_text(node)),
        "sat,sun 23:00-02:00",
        f"when an update may begin, or `always`; by default {update_policy.WINDOW_DEFAULT}",
    ),
    "time_zone": Option(_time_zone, "Europe/Berlin", "the window's zone; by default the top level's, or else your machine's"),
    "wait_days": Option(_integer(0, update_policy.WAIT_DAYS_MAX), "3", "how long a tag must have meant the same new image"),
    "every": Option(
        partial(_seconds, low=update_policy.EVERY_S_MIN, high=update_policy.EVERY_S_MAX),
        "15m",
        "the time between requests to the registry; by default 6h",
    ),
    "start_timeout": Option(
        partial(_seconds, low=0, high=update_policy.START_TIMEOUT_S_MAX),
        "30m",
        "how long a new version may take to start; by default, as long as it makes progress",
    ),
    "check": Option(_check_command, "./manage.py check", "a command that must succeed; a list runs without a shell"),
    "check_service": Option(_text, "web", "the service in which `check` runs"),
    "exclude": Option(partial(_texts, count_max=SERVICE_COUNT_MAX), "[db]", "the services that keep their images"),
    "unrehearsed": Option(_boolean, "true", "also applies an update that cannot be rehearsed"),
    "kernel": Option(_boolean, "true", "also updates the VMs' kernel in the window"),
}
DEFAULT_OPTIONS = {name: option for name, option in SERVICE_OPTIONS.items() if option.is_inherited}
TOP_LEVEL_OPTIONS = {
    **DEFAULT_OPTIONS,
    "sleep_after": SERVICE_OPTIONS["sleep_after"],
    "file_server": Option(lambda node: node, "{memory: 1GiB}", "the settings of the VM that has the shared volumes"),
    "updates": Option(lambda node: node, "apply", "a mode, or the settings of [unattended updates](updates.md)"),
}
# What people write who have not read the table.
_INSTEAD = {
    "size": "cpus, memory, disk or volume_size",
    "placement": "require, only_on, apart or spread",
    "domain": "hostname",
    "ingress": "hostname or tcp",
    "cron": "schedule",
}


def read_options(node: Node | None, options: Mapping[str, Option], owner: str, report: Report) -> dict[str, Setting]:
    """Parse a mapping of options. Those that are invalid are reported and left out.

    Args:
      owner: the start of each message, such as `service web: x-formation`.
    """
    if node is None or node.value is None:
        return {}
    if not isinstance(node.value, dict):
        report.error(node.location, f"{owner}: expected a mapping", suggestion("", options))
    settings = {}
    for name, child in node.entries.items():
        if name not in options:
            report.error(child.location, f"{owner}: unknown key {name[:64]!r}", _unknown_key_hint(name, options))
            continue
        try:
            settings[name] = Setting(options[name].parse(child), child, is_default=options is TOP_LEVEL_OPTIONS)
        except (InvalidValueError, UsageError) as exc:
            message = f"{owner}.{name}: {exc.message.removeprefix(f'{_WHAT}: ')}"
            report.error(child.location, message, f"for example, {name}: {options[name].example}")
    return settings


def _unknown_key_hint(name: str, options: Mapping[str, Option]) -> str:
    if name == "updates":
        return f"move it to the top-level {EXTENSION}, where its `exclude` leaves services out"
    if name in SERVICE_OPTIONS:
        return f"move it to the {EXTENSION} of a service"
    return f"use {_INSTEAD[name]}" if name in _INSTEAD and "cpus" in options else suggestion(name, options)
