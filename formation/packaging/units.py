"""The text of the systemd units, for the Debian package and for `formation node install`.

Sources: systemd.syntax(7) for quoting, systemd.unit(5) for specifiers, and "Command lines" in systemd.service(5).
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from string import Template

from formation.core.errors import UsageError

NODE_UNIT, GUESTS_UNIT = UNITS = ("formation.service", "formation-guests.service")
MOUNTS_FILES = tuple(f"{unit}.d/formation-mounts.conf" for unit in UNITS)
MARK = "# Written by formation node install"
"""The beginning of each file that the command may replace or remove."""
STOP_TIMEOUT_S = 28 * 60
"""The guests' unit and then their scopes take at most this long to stop."""
PACKAGE_PREFIX = Path("/usr/lib/formation")
PACKAGE_CONFIG = Path("/etc/formation/config.toml")

_HERE = Path(__file__).parent
_PACKAGE_LINES = """
[Unit]
Documentation=file:/usr/share/doc/formation/README.md
"""
SYSTEM_SOCKET = Path("/run/formation/node.sock")
OPERATORS_LINES = """
[Service]
# Members of the group "formation" may operate the node, like root.
ExecStartPost=-+/usr/sbin/groupadd --system --force formation
ExecStartPost=-/bin/chgrp formation /run/formation /run/formation/node.sock
ExecStartPost=-/bin/chmod g+rx /run/formation
ExecStartPost=-/bin/chmod 0660 /run/formation/node.sock
"""


def is_package() -> bool:
    """Whether this program is the Debian package's."""
    return Path(sys.prefix) == PACKAGE_PREFIX


def unit_texts(
    node: Sequence[str],
    *,
    manifest: Path,
    environment: Mapping[str, str],
    is_system: bool,
    environment_file: Path | None = None,
) -> dict[str, str]:
    """Return both units by name. `node` is the command that runs the node.

    Raises:
      UsageError: a unit cannot contain one of the values.
    """
    lines = [f"Environment={quote(f'{name}={value}')}" for name, value in environment.items()]
    if environment_file is not None:
        # This is a glob(7) pattern.
        lines.append("EnvironmentFile=" + re.sub(r"[][*?\\]", r"\\\g<0>", _escape(str(environment_file))))
    values = {
        "node": command_line(node),
        "manifest": _escape(str(manifest)),
        "environment": "\n".join(lines),
        "target": "multi-user.target" if is_system else "default.target",
    }
    return {name: Template((_HERE / name).read_text()).substitute(values) for name in UNITS}


def environment_of(text: str) -> dict[str, str]:
    """Return the variables of a unit that `unit_texts` has made."""
    found = re.findall(r'^Environment="?(\w+)=(.*?)"?$', text, re.MULTILINE)
    return {name: re.sub(r"\\(.)", r"\1", value).replace("%%", "%") for name, value in found}


def package_texts() -> dict[str, str]:
    """Return the units of the Debian package by name."""
    manifest, environment = PACKAGE_CONFIG.with_name("network.toml"), {"FORMATION_CONFIG": str(PACKAGE_CONFIG)}
    texts = unit_texts(("/usr/bin/formation", "node"), manifest=manifest, environment=environment, is_system=True)
    return texts | {NODE_UNIT: texts[NODE_UNIT] + _PACKAGE_LINES + OPERATORS_LINES}


def mounts_text(paths: Iterable[Path]) -> str:
    """Return the drop-in that makes a unit start after the disks of these paths are mounted, and stop before they are not."""
    words = " ".join(dict.fromkeys(quote(str(path)) for path in paths))
    return f"{MARK}, or by the node when its settings change.\n[Unit]\nRequiresMountsFor={words}\n"


def environment_text(environment: Mapping[str, str]) -> str:
    """Return the content of an EnvironmentFile."""
    quoted = {name: re.sub(r'["\\$`]', r"\\\g<0>", value) for name, value in environment.items()}
    return "".join(f'{name}="{value}"\n' for name, value in quoted.items())


def command_line(words: Sequence[str]) -> str:
    """Return the value of an Exec setting that runs exactly these words."""
    # systemd rejects these characters in the program's path, but not in its arguments.
    shell = ["/bin/sh", "-c", 'exec "$0" "$@"'] if re.search(r"""["'\\]""", words[0]) else []
    # The colon turns the expansion of variables off.
    program, *arguments = (*shell, *words)
    return " ".join(map(quote, (f":{program}", *arguments)))


def quote(text: str) -> str:
    """Return one word of a setting that takes several. Raises UsageError."""
    if re.fullmatch(r"[\w/:=.+-]+", text, re.ASCII):
        return text
    return '"' + re.sub(r'["\\]', r"\\\g<0>", _escape(text)) + '"'


def _escape(text: str) -> str:
    if not text.isprintable():
        raise UsageError(
            f"a systemd unit cannot contain {text!r}", hint="use a path without control characters and invalid bytes"
        )
    return text.replace("%", "%%")
