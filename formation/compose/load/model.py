"""A loaded Compose project.

The model has the shape of the specification's long syntax, and keeps unknown and `x-` keys as they were written. `schema.py`
has checked the types of the known keys, so readers need not. A known key whose value is null is absent. In a service:

    command, entrypoint     list of text; may be empty. Each word keeps the template of the text that it was split from
    environment             mapping to text, including `env_file` (which is removed); unset variables are left out
    labels, annotations     mapping to text, including `label_file`; the same for sysctls, build.args and deploy.labels
    extra_hosts             mapping of a name to a list of addresses, without brackets
    dns, dns_search, tmpfs  list of text
    expose, group_add       list of text
    ports                   list of {target: int, protocol, published?: "80" or "80-90", host_ip?, ...}; ranges are expanded
    volumes                 list of {type, target, source?, read_only?, bind?, volume?, tmpfs?: {size: bytes, mode: int}}
    devices                 list of {source, target, permissions}
    depends_on              mapping to {condition, required, restart?}, including what `links` and `service:` imply
    networks                mapping to mappings; {default: {}} if the service has neither networks nor `network_mode`
    secrets, configs        list of {source, target: absolute, uid?: text, gid?: text, mode?: int}
    build                   {context: absolute or a URL, dockerfile or dockerfile_inline, secrets: [{source, target?}], ...}
    healthcheck.test        list that starts with NONE, CMD or CMD-SHELL
    ulimits                 mapping to {soft, hard}

Durations are seconds (float), sizes are bytes (int), and `cpus` is a float. The `source` of a bind mount is absolute, and its
node has `written` and `template`, which tell a relative path from an absolute one and from a variable.

`services`, `networks`, `volumes`, `secrets` and `configs` always exist, and map names to mappings. `external` is a boolean, and
`name` is present only if the file sets it. The `file` of a secret or config is absolute, and one with `environment` also has
`content` if that variable is set. `name`, `version`, `include` and `extends` are removed.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from formation.compose.definition import Confinement, Finding, Location, Omission
from formation.core.errors import UsageError
from formation.core.units import MIB

CONFINED_HINT = "a pasted file gets no access to the host; use images, volumes and paths like ./data, or the command line"
GRANTED_HINT = "a browser gives an app no further path of the host; use a volume, or edit the file and run formation up"
# More errors than fit on a screen do not help anyone.
SHOWN_ERROR_COUNT_MAX = 20
# The search for the key that was meant takes a millisecond for each error.
ERROR_COUNT_MAX = 500
# The budget of a whole project. Each step that multiplies its input spends from it: aliases, variables, ranges, merges and
# each use of a file. The largest public projects have 100 KB and 10,000 values, which they spend about five times.
VALUE_COUNT_MAX = 400_000
TEXT_SIZE_MAX_BYTES = 16 * MIB

RESOURCE_SECTIONS = ("networks", "volumes", "secrets", "configs")
SECTIONS = ("services", *RESOURCE_SECTIONS)


@dataclass(frozen=True, slots=True, eq=False)
class Node:
    """A value of a Compose file. Its `repr` omits the value, which may be a secret."""

    value: Any = field(repr=False)
    """None, bool, int, float, str, list[Node] or dict[str, Node]."""
    location: Location
    """The line of its key in a mapping, or of the item in a list."""
    template: str | None = field(default=None, repr=False)
    """The text before interpolation, if it named a variable. Of a bind mount's source, only that part of the text."""
    written: str = field(default="", repr=False)
    """The original text of a path that was made absolute, or the spelling of an unquoted number, boolean or date."""
    tag: str = ""
    """`!reset` or `!override`, until the files are merged."""
    is_default: bool = False
    """Whether this value is a build's default `dockerfile`, which no Compose file names."""

    def get(self, *keys: str) -> Node | None:
        """Return the node below these keys, or None if one is missing."""
        node: Node | None = self
        for key in keys:
            node = node.entries.get(key) if node is not None else None
        return node

    def value_at(self, *keys: str, default: Any = None) -> Any:
        """Return the plain value below these keys, or `default` if it is missing or null."""
        node = self.get(*keys)
        return default if node is None or node.value is None else node.plain()

    @property
    def entries(self) -> dict[str, Node]:
        """The entries of a mapping; empty for any other value."""
        return self.value if isinstance(self.value, dict) else {}

    @property
    def elements(self) -> list[Node]:
        """The elements of a list; empty for any other value."""
        return self.value if isinstance(self.value, list) else []

    @property
    def is_interpolated(self) -> bool:
        """Whether this value, or one below it, came from a text that named a variable."""
        return self.template is not None or any(each.is_interpolated for each in (*self.entries.values(), *self.elements))

    def plain(self) -> Any:
        """Return the value as dicts, lists and scalars."""
        if isinstance(self.value, dict):
            return {key: each.plain() for key, each in self.value.items()}
        return [each.plain() for each in self.value] if isinstance(self.value, list) else self.value

    def with_value(self, value: Any) -> Node:
        """Return a node with another value and the same origin."""
        return replace(self, value=value)

    def derive(self, value: Any) -> Node:
        """Return nodes for a plain value that was computed from this one. Nodes within `value` stay as they are."""
        if isinstance(value, Node):
            return value
        if isinstance(value, dict):
            return Node({key: self.derive(each) for key, each in value.items()}, self.location)
        if isinstance(value, list):
            return Node([self.derive(each) for each in value], self.location)
        return Node(value, self.location, self.template)


@dataclass(frozen=True, slots=True, kw_only=True)
class Project:
    """The result of loading Compose files."""

    name: str
    """The project's name follows Compose's rules: lower-case letters, digits, `-` and `_`."""
    directory: Path
    files: tuple[Path, ...]
    model: Node
    """Its `services` are the active ones, in the order of the files. Their dependencies are active, and have no cycle."""
    inactive_services: Mapping[str, Node] = field(default_factory=dict)
    """The services that a profile or a selection leaves out. Their `env_file` is not read."""
    environment: Mapping[str, str] = field(default_factory=dict, repr=False)
    """The variables of interpolation: the caller's environment over the `.env` files."""
    warnings: tuple[Finding, ...] = ()
    has_default_name: bool = False
    """The name is that of the directory, and nobody chose it."""
    named_paths: tuple[Path, ...] = ()
    """The paths that the files name, other than in mounts, and whose content can reach an active service."""
    confinement: Confinement | None = None
    read_files: Mapping[Path, bytes] = field(default_factory=dict, repr=False)
    yaml_files: frozenset[Path] = frozenset()
    """Both are as in `Report`."""
    inactive_paths: tuple[Path, ...] = ()
    """Like `named_paths`, for the inactive services."""

    def allows_path(self, path: Path, location: Location, report: Report) -> bool:
        """Return whether the project may look at a path, and record an error if not."""
        return Report(errors=report.errors, confinement=self.confinement).allows_path(path, location)

    def section(self, name: str) -> dict[str, Node]:
        """Return the entries of one of `SECTIONS`."""
        return self.model.entries[name].entries


class ComposeError(UsageError):
    """Compose files are invalid, or cannot be deployed. The message has a line for each error."""

    def __init__(self, findings: Iterable[Finding], *, warnings: Iterable[Finding] = (), model: Node | None = None) -> None:
        self.model = model
        """The merged model, if loading got that far."""
        self.findings = tuple(dict.fromkeys(findings))
        self.warnings = tuple(dict.fromkeys(warnings))
        shown = self.findings[:SHOWN_ERROR_COUNT_MAX]
        lines = [f"{each.location}: {each.message}" for each in shown]
        if len(self.findings) > len(shown):
            lines.append(f"and {len(self.findings) - len(shown)} more errors")
        super().__init__("\n".join(lines), hint=" ".join(dict.fromkeys(each.hint for each in shown if each.hint)))


class InvalidValueError(ValueError):
    """A text has the wrong syntax. The caller adds the location."""

    def __init__(self, message: str, *, hint: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint


@dataclass(slots=True)
class Report:
    """Collects findings, so that one run shows all of them, and ends a run that exceeds its budget."""

    errors: list[Finding] = field(default_factory=list)
    warnings: list[Finding] = field(default_factory=list)
    confinement: Confinement | None = None
    read_files: dict[Path, bytes] = field(default_factory=dict, repr=False)
    """The content of each file, from the moment when it was read."""
    yaml_files: set[Path] = field(default_factory=set)
    """Those of them that are Compose files."""
    _value_count: int = 0
    _text_size_bytes: int = 0

    def allows_path(self, path: Path, location: Location) -> bool:
        """Return whether the project may look at a path, and record an error if not."""
        if self.confinement is None or self.confinement.allows(path):
            return True
        if self.confinement.root is None:
            self.error(location, f"the app does not use {path} yet", GRANTED_HINT)
        else:
            self.error(location, f"{path} is outside the project", CONFINED_HINT)
        return False

    def check_path(self, path: Path, location: Location) -> None:
        """Raise `ComposeError` for a path that the project may not look at."""
        if not self.allows_path(path, location):
            self.raise_errors()

    def note_read(self, path: Path, text: str) -> None:
        """Keep a file as it is stored, with its line ends and encoding. A pipe cannot be read again."""
        content = text.encode(errors="surrogateescape")
        with suppress(OSError):
            if path.is_absolute() and path.is_file():
                content = path.read_bytes()
        self.read_files.setdefault(path, content)

    def spend(self, location: Location, *, count: int = 1, size_bytes: int = 0) -> None:
        """Account for values and text that are made or read. Raises `ComposeError` once the budget is used up."""
        self._value_count += count
        self._text_size_bytes += size_bytes
        if self._value_count > VALUE_COUNT_MAX or self._text_size_bytes > TEXT_SIZE_MAX_BYTES:
            limit = f"{VALUE_COUNT_MAX} values" if self._value_count > VALUE_COUNT_MAX else f"{TEXT_SIZE_MAX_BYTES // MIB} MiB"
            hint = "look for aliases, variables, port ranges, includes or extends that repeat each other"
            raise self.fatal(location, f"the project is too large: expanding it takes more than {limit}", hint)

    def spend_on(self, node: Node, *, has_text: bool = True) -> Node:
        """Account for a value and all below it, and return it. A step that shares its input's text passes `has_text=False`."""
        self.spend(node.location, size_bytes=len(node.value) if has_text and isinstance(node.value, str) else 0)
        if isinstance(node.value, dict):
            self.spend(node.location, count=0, size_bytes=sum(map(len, node.value)))
        for each in node.value.values() if isinstance(node.value, dict) else node.elements:
            self.spend_on(each, has_text=has_text)
        return node

    def error(self, location: Location, message: str, hint: str = "", *, omission: Omission | None = None) -> None:
        """Record an error. Raises `ComposeError` if there are too many to go on."""
        self.errors.append(Finding(location, message, hint, omission=omission))
        if len(self.errors) >= ERROR_COUNT_MAX:
            self.raise_errors()

    def warn(
        self, location: Location, message: str, hint: str = "", *, is_limitation: bool = False, omission: Omission | None = None
    ) -> None:
        """Record a warning."""
        self.spend(location, size_bytes=len(message))
        self.warnings.append(Finding(location, message, hint, is_limitation, omission))

    def unset(self, location: Location, name: str, template: str) -> None:
        """Warn that a variable has no value. In `pa$word` the name is probably part of a password, and is not shown."""
        self.spend(location, size_bytes=len(template))
        is_word = name.isupper() and re.search(rf"""(^|[\s/:=@,"'])\${name}""", template)
        if is_word or f"${{{name}}}" in template or template == f"${name}":
            self.warn(location, f"the variable {name} is not set, and is replaced by empty text", f"set {name} in .env")
        else:
            self.warn(location, "a $ begins the name of an unset variable, which is removed", "write $$ for a literal $")

    def fatal(self, location: Location, message: str, hint: str = "") -> ComposeError:
        """Record an error after which nothing more can be checked, and return the exception to raise."""
        self.error(location, message, hint)
        return ComposeError(self.errors, warnings=self.warnings)

    def raise_errors(self, model: Node | None = None) -> None:
        """Raise `ComposeError` if there is an error."""
        if self.errors:
            raise ComposeError(self.errors, warnings=self.warnings, model=model)
