"""Rewrites a message about an app so that it has the names that the owner chose. Pure, and quick to import.

The names in an account are short DNS labels, so Formation generates some. Messages get them from many places: the planner,
nodes of any release, guests, and the reasons in the replicated state. So they are replaced where a text leaves for a person.

| generated name | in a message |
|---|---|
| `shop--vm`, the app VM | `shop's VM` |
| `shop--drill` and `shop--rehearsal`, with their VMs | `the clone of shop`, `the clone of shop-db` |
| `shop--templat-xly7bj`, or any volume that ends in a digest | its origin: `./templates`, `pg_data` or `db:/var/lib/data` |
| `folder-…`, the share of a host folder | its path |

A name stays where someone may copy it: in a command, after an option, in a path, and in quotes. The hint of an error or a
problem is never rewritten, because it may list the names that a command takes.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress

from formation.core.errors import FormationError

Origins = Mapping[str, str]
"""What the owner calls each volume and host folder, by its generated name."""

_LITERAL = (
    r"^Hint: .*",
    r"(?<![\w/.-])formation [a-z-].*?(?=[;,.:]\s|[\n)]| \(|$)",
    r"(?<![\w-])--?[a-z][a-z-]*[ =]\S+",
    r"`[^`\n]*`",
)
_LABEL = r"[a-z0-9][a-z0-9-]{0,62}"
_GENERATED = (
    rf"(?:[Tt]he clone )?(?P<original>{_LABEL})--(?:drill|rehearsal)(?:--vm|(?P<service>-{_LABEL}))?",
    rf"(?P<vm_noun>VM )?(?P<app>{_LABEL})--vm",
    r"(?:(?:the )?(?:(?<!cannot )share|shared directory) )?(?P<folder>folder-[0-9a-f]{24})",
    rf"(?P<noun>(?:[Vv]olumes?|disk) )?(?P<volume>{_LABEL}-[a-z2-7]{{6}})",
)
# The module `re` compiles and caches this at the first message.
_PATTERN = rf"""(?P<literal>{"|".join(_LITERAL)})|(?<![\w/.='"-])(?:{"|".join(_GENERATED)})(?![\w/=-]|\.\w|:/)"""


class OwnNames:
    """Rewrites messages. It reads the origins only when a message needs them, and only once."""

    def __init__(self, read_origins: Callable[[], Origins] = dict) -> None:
        self._read_origins: Callable[[], Origins] | None = read_origins
        self._origins: dict[str, str] = {}
        self._kept: set[str] = set()

    def read_from(self, read_origins: Callable[[], Origins]) -> None:
        """Replace the source of the origins."""
        self._read_origins = read_origins

    def add(self, origins: Origins) -> None:
        """Add origins that the source may lack, such as those of an app that is about to be created."""
        self._origins |= origins

    def read_now(self) -> None:
        """Read the origins unless that is done, as before an app is deleted."""
        # Reading may itself print a message.
        read, self._read_origins = self._read_origins, None
        if read is not None:
            # The message that needs them matters more.
            with suppress(FormationError):
                self._origins = {**read(), **self._origins}

    def keep(self, names: Iterable[str]) -> None:
        """Leave these names as they are, because the reader has typed them."""
        self._kept.update(names)

    def reword(self, text: str) -> str:
        """Return a message with the owner's names."""
        return re.sub(_PATTERN, self._replacement, text) if "-" in text else text

    def _replacement(self, found: re.Match[str]) -> str:
        if found["literal"] or found[0].rpartition(" ")[2] in self._kept:
            return found[0]
        if found["original"]:
            return f"{'The' if found[0].startswith('The ') else 'the'} clone of {found['original']}{found['service'] or ''}"
        if found["app"]:
            return f"VM of {found['app']}" if found["vm_noun"] else f"{found['app']}'s VM"
        if found["folder"]:
            return self._origin(found["folder"]) or "a host folder"
        if not (origin := self._origin(found["volume"])):
            return found[0]
        # On its own, a path would say that the data is in that directory.
        is_ambiguous = origin.startswith((".", "/")) and found[0] != found.string
        return (found["noun"] or ("the volume of " if is_ambiguous else "")) + origin

    def _origin(self, name: str) -> str:
        if not self._known(name):
            self.read_now()
        return self._known(name)

    def _known(self, name: str) -> str:
        return self._origins.get(name) or self._origins.get(ending_in_clones(name), "")


def ending_in_clones(name: str) -> str:
    """Return the part that the name of a clone's volume has in every clone, under which `Origins` has it."""
    return name[name.rfind("--") :]
