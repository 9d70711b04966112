"""Parses the short forms of single values. Each function raises InvalidValueError, whose message never quotes the text."""

from __future__ import annotations

import re
from ipaddress import ip_address
from typing import Any

from formation.compose.load.model import InvalidValueError

PORT_MAX = 65_535
# Media servers publish ranges of 10,000 ports. The mapper has a lower limit, and explains it.
PORT_RANGE_SIZE_MAX = 20_001

_NUMBER = r"(?:\d{1,20}(?:\.\d{0,20})?|\.\d{1,20})"
_SECONDS = {
    "ns": 1e-9,
    "us": 1e-6,
    "\u00b5s": 1e-6,
    "\u03bcs": 1e-6,
    "ms": 1e-3,
    "s": 1,
    "m": 60,
    "h": 3600,
    "d": 86_400,
    "w": 604_800,
}
_DURATION_LENGTH_MAX = 200
_DURATION_PART = re.compile(rf"({_NUMBER})({'|'.join(_SECONDS)})", re.ASCII)
_SIZE = re.compile(rf"({_NUMBER}) ?(?:([kmgtp])(?:i?b)?|b)?", re.ASCII | re.IGNORECASE)
_PORT_RANGE = re.compile(r"(\d{1,5})(?:-(\d{1,5}))?", re.ASCII)
_WORD_PART = re.compile(
    r"""(\s+)|'([^']*)'|"((?:[^"\\]|\\.)*+)"|(\\.)|(\$\([^)]*+\)|`[^`]*+`)|([^\s'"\\`$]+|\$(?!\())|(.)""", re.DOTALL | re.ASCII
)
_WINDOWS_PATH = re.compile(r"[A-Za-z]:[\\/]|\\\\")
_PROPAGATIONS = ("private", "rprivate", "shared", "rshared", "slave", "rslave")


def parse_boolean(text: str) -> bool:
    """Parse `true` or `false`, or their spellings in YAML 1.1."""
    if text.lower() not in ("true", "yes", "y", "on", "false", "no", "n", "off"):
        raise InvalidValueError("must be true or false")
    return text.lower() in ("true", "yes", "y", "on")


def parse_integer(text: str) -> int:
    """Parse a decimal integer."""
    if not re.fullmatch(r"[-+]?[0-9]{1,20}(\.0*)?", text):
        raise InvalidValueError("must be a whole number")
    return int(text.partition(".")[0])


def parse_number(text: str) -> float:
    """Parse a decimal number."""
    if not re.fullmatch(rf"[-+]?{_NUMBER}", text, re.ASCII):
        raise InvalidValueError("must be a number")
    return float(text)


def parse_mode(text: str) -> int:
    """Parse octal file permissions."""
    if not re.fullmatch(r"(0o)?[0-7]{1,6}", text):
        raise InvalidValueError("must be an octal mode, such as 0440")
    return int(text, 8)


def parse_duration(text: str) -> float:
    """Return the seconds of a duration such as `1m30s`."""
    parts = list(_DURATION_PART.finditer(text[:_DURATION_LENGTH_MAX]))
    if text != "0" and (not parts or "".join(part[0] for part in parts) != text):
        raise InvalidValueError("must be a duration with a unit, such as 30s or 1m30s")
    return float(sum(float(part[1]) * _SECONDS[part[2]] for part in parts))


def parse_size(text: str) -> int:
    """Return the bytes of a size such as `512m`. Units are binary, and -1 means no limit."""
    if text == "-1":
        return -1
    if not (found := _SIZE.fullmatch(text)):
        raise InvalidValueError("must be a size, such as 512m or 2g")
    return int(float(found[1]) * 1024 ** " kmgtp".index((found[2] or " ").lower()))


def split_command(text: str) -> tuple[list[str], bool]:
    """Split a command into words as Compose does, and say whether it was cut short at a shell operator such as `&&`."""
    words: list[str] = []
    word: list[str] = []
    is_cut = False
    for found in _WORD_PART.finditer(text):
        space, single, double, escaped, substitution, plain, stray = found.groups()
        if stray is not None:
            raise InvalidValueError("has a quote or $( that is not closed, or ends with a backslash")
        if space is not None:
            words += ["".join(word)] if word else []
            word = []
        elif plain is not None and (operator := re.search(r"[;&|<>]", plain)):
            word += [plain[: operator.start()]] if operator.start() else []
            # In `2>file`, the number belongs to the operator.
            word, is_cut = [] if operator[0] == ">" and "".join(word)[:1].isdigit() else word, True
            break
        else:
            unquoted = re.sub(r"(?s)\\(.)", lambda each: {"n": "\n", "t": "\t"}.get(each[1], each[1]), double or escaped or "")
            word.append(single or unquoted or substitution or plain or "")
    return [*words, "".join(word)] if word else words, is_cut


def parse_port_range(text: str) -> range:
    """Parse `80` or `80-90`."""
    found = _PORT_RANGE.fullmatch(text)
    if not found or not int(found[1]) <= int(found[2] or found[1]) <= PORT_MAX:
        raise InvalidValueError(f"needs port numbers up to {PORT_MAX}", hint="write a port as [ADDRESS:][HOST:]CONTAINER[/udp]")
    return range(int(found[1]), int(found[2] or found[1]) + 1)


def parse_address(text: str) -> str:
    """Check an IP address, and remove its brackets."""
    address = text.removeprefix("[").removesuffix("]")
    try:
        ip_address(address)
    except ValueError:
        raise InvalidValueError("has an invalid IP address") from None
    return address


def parse_ports(text: str) -> list[dict[str, Any]]:
    """Return the long syntax of `[ADDRESS:][HOST:]CONTAINER[/PROTOCOL]`, with one entry for each container port."""
    *before, last = text.rsplit(":", 2)
    address, host = ["", "", *before][-2:]
    container, _, protocol = last.partition("/")
    common: dict[str, Any] = {"protocol": protocol.lower() or "tcp"} | ({"host_ip": parse_address(address)} if address else {})
    if common["protocol"] not in ("tcp", "udp", "sctp"):
        raise InvalidValueError("has a protocol other than tcp, udp and sctp")
    targets = parse_port_range(container)
    if len(targets) > PORT_RANGE_SIZE_MAX:
        raise InvalidValueError(f"has a range of more than {PORT_RANGE_SIZE_MAX} ports")
    if not host:
        return [{"target": target, **common} for target in targets]
    published = parse_port_range(host)
    if len(published) == len(targets):
        return [{"target": target, "published": str(port), **common} for target, port in zip(targets, published, strict=True)]
    if len(targets) > 1:
        raise InvalidValueError("has host and container ranges of different sizes")
    return [{"target": targets[0], "published": host, **common}]


def is_windows_path(text: str) -> bool:
    """Whether a path begins with a drive letter or two backslashes."""
    return bool(_WINDOWS_PATH.match(text))


def parse_mount(text: str) -> dict[str, Any]:
    """Return the long syntax of `[SOURCE:]TARGET[:OPTIONS]`. Unknown options are listed under `options`."""
    parts = text.split(":")
    if is_windows_path(text) and len(parts[0]) == 1 and ((parts[2:] and parts[2].startswith("/")) or "\\" in parts[1]):
        parts[:2] = [f"{parts[0]}:{parts[1]}"]
    if not all(parts) or len(parts) > len(("source", "target", "options")):
        raise InvalidValueError("must be [SOURCE:]TARGET[:OPTIONS], with no empty part")
    if len(parts) == 1:
        return {"type": "volume", "target": parts[0]}
    is_bind = parts[0][0] in "./~" or is_windows_path(parts[0])
    mount: dict[str, Any] = {"type": "bind" if is_bind else "volume", "source": parts[0], "target": parts[1]}
    if is_bind:
        mount["bind"] = {"create_host_path": True}
    for option in parts[2].split(",") if parts[2:] else ():
        if option in ("ro", "rw"):
            mount["read_only"] = option == "ro"
        elif option == "nocopy":
            mount["volume"] = {"nocopy": True}
        elif option in ("z", "Z", *_PROPAGATIONS):
            mount.setdefault("bind", {})["selinux" if option in ("z", "Z") else "propagation"] = option
        elif option in ("cached", "delegated", "consistent"):
            mount["consistency"] = option
        else:
            mount.setdefault("options", []).append(option)
    return mount
