"""Keeps the paths of the owner's machine out of the replicated state, which every node can read.

A sealed path is `/.sealed/SHARE/BOX`. BOX is the path, encrypted to the account's key. SHARE is its digest, by which the paths
in the Compose file are still recognised after that key was replaced. To version 0.3.0, the whole is a path that nothing mounts.

Paths are sealed when a release is recorded and opened when it is read, so plans compare only open ones. A source that is
relative to the project says nothing about the machine, and stays as it is. So does the source of a volume: a client
of 0.3.0 finds the volume by it, and could otherwise start the service without its data. For the same reason, a path
stays open once a kept release has it open. Every node has received that path already.
"""

from __future__ import annotations

import base64
import os
import re
import shlex
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING

from msgspec.structs import replace

from formation.core.app import AppRecord, ServiceRelease
from formation.core.crypto.keys import KeyPair
from formation.core.crypto.sealed_box import seal, unseal
from formation.core.errors import DecodeError, FormationError
from formation.core.share import folder_share_name

if TYPE_CHECKING:
    from formation.compose.definition import AppDefinition

PLACEHOLDER = "PATH"
_SEALED = re.compile(r"/\.sealed/(folder-[0-9a-f]+)/([\w=-]+)")


def is_sealed(source: str) -> bool:
    """Return whether a recorded source is a sealed path."""
    return _SEALED.fullmatch(source) is not None


def sealed_share(source: str) -> str:
    """Return the digest of a sealed path, which is the name of its share; empty for an open path."""
    return found[1] if (found := _SEALED.fullmatch(source)) else ""


def seal_services(services: Sequence[ServiceRelease], key: KeyPair, record: AppRecord | None) -> tuple[ServiceRelease, ...]:
    """Return services as the next release of `record` has them.

    A path keeps its box, because a new box differs each time, and the history compares releases without a key.
    """
    earlier = [source for release in (record.releases if record else ()) for source in _sources(release.services)]
    forms = {_open(found, key): source for source in earlier if (found := _SEALED.fullmatch(source))}
    forms |= {source: source for source in earlier if not is_sealed(source)}

    def recorded(path: str) -> str:
        if not path.startswith("/") or is_sealed(path):
            return path
        return forms.get(path) or _seal(path, key)

    return _with_sources(services, recorded)


def open_services(services: Sequence[ServiceRelease], key: KeyPair, guesses: Iterable[Path] = ()) -> tuple[ServiceRelease, ...]:
    """Return recorded services with the paths that `key` opens, or that are among `guesses`. Others stay sealed."""

    def opened(source: str) -> str:
        return (_open(found, key) or source) if (found := _SEALED.fullmatch(source)) else source

    return _with_sources(guess_services(services, guesses), opened)


def guess_services(services: Sequence[ServiceRelease], guesses: Iterable[Path]) -> tuple[ServiceRelease, ...]:
    """Return recorded services with the paths that are among `guesses`, which needs no key."""
    by_digest = {folder_share_name(path): str(path) for path in guesses}
    return _with_sources(services, lambda source: by_digest.get(sealed_share(source), source))


def open_app(record: AppRecord, key: KeyPair, files: AppDefinition | None = None) -> AppRecord:
    """Return an app's record with the paths that `key` opens, or that its Compose files lead to."""
    releases = (
        replace(each, services=open_services(each.services, key, _guesses(files, each.services) if files else ()))
        for each in record.releases
    )
    return replace(record, releases=tuple(releases))


def seal_command(command: str, key: KeyPair) -> str:
    """Seal the arguments of a command that name a directory, or a file in another directory."""
    words = shlex.split(command)
    for index, flag in enumerate(words[:-1], start=1):
        if flag == "--project-directory" or (flag in ("-f", "--env-file") and "/" in words[index]):
            words[index] = _seal(words[index], key)
    return shlex.join(words)


def open_command(command: str, find_key: Callable[[], KeyPair] | None) -> str:
    """Undo `seal_command`. Without the right key, each path becomes `PLACEHOLDER`."""

    def opened(found: re.Match[str]) -> str:
        with suppress(FormationError):
            if find_key is not None and (path := _open(found, find_key())):
                return shlex.quote(path)
        return PLACEHOLDER

    return _SEALED.sub(opened, command)


def without_paths(message: str, services: Sequence[ServiceRelease], directory: Path | None) -> str:
    """Return an error's message without the absolute paths of the project and of its services' bind mounts."""
    sources = {".", *_sources(services)}
    names = {source: PLACEHOLDER for source in sources if source.startswith("/")}
    for base in (directory, directory.resolve()) if directory else ():
        names |= {os.path.normpath(base / source): source for source in sources if not source.startswith("/")}
    for path in sorted(names.keys() - {"/"}, key=len, reverse=True):
        message = names[path].join(re.split(rf"(?<![\w.]){re.escape(path)}(?![\w-])", message))
    return message


def _guesses(files: AppDefinition, recorded: Sequence[ServiceRelease]) -> Iterator[Path]:
    """Yield each mounted path, the directories above it, and those below it that a release has nested in its mount."""
    nested = {PurePosixPath(bound.path) for each in recorded if each.spec.guest for bound in each.spec.guest.bound or ()}
    for service in files.services:
        for target, path in service.bind_sources.items():
            yield from (path, *path.parents)
            yield from (path / inner.relative_to(target) for inner in nested if inner.is_relative_to(target))


def _sources(services: Sequence[ServiceRelease]) -> set[str]:
    return {mount.source for service in services for mount in service.bind_mounts or ()}


def _with_sources(services: Sequence[ServiceRelease], convert: Callable[[str], str]) -> tuple[ServiceRelease, ...]:
    converted = {source: convert(source) for source in _sources(services)}

    def changed(service: ServiceRelease) -> ServiceRelease:
        if not service.bind_mounts:
            return service
        mounts = (each if each.volume else replace(each, source=converted[each.source]) for each in service.bind_mounts)
        return replace(service, bind_mounts=tuple(mounts))

    return tuple(map(changed, services))


def _seal(path: str, key: KeyPair) -> str:
    return f"/.sealed/{_digest(path)}/{base64.urlsafe_b64encode(seal(os.fsencode(path), key.node_id)).decode()}"


def _open(found: re.Match[str], key: KeyPair) -> str:
    """Return an empty string for another key's box. The digest rules out a box that was sealed for another purpose."""
    try:
        path = os.fsdecode(unseal(base64.urlsafe_b64decode(found[2]), key))
    except (DecodeError, ValueError):
        return ""
    return path if _digest(path) == found[1] else ""


def _digest(path: str) -> str:
    return folder_share_name(PurePosixPath(path))
