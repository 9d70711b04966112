"""Downloads and caches Debian's package lists and packages for builds.

The host's apt runs with our configuration, sources, lists and archive in the cache directory, and verifies signatures and
hashes as usual. Build steps receive the files and need no network. They always see deb.debian.org as the source, so an image
does not depend on the mirror. The lists are refreshed once a day, and a base is rebuilt only if one of its own packages has
changed.
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import re
import shutil
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import partial
from itertools import product
from pathlib import Path

import structlog

from formation.core.errors import HostError
from formation.core.files.atomic_write import replace_durably
from formation.core.linux.architecture import ARCHITECTURES, NATIVE, Architecture
from formation.pack.base.apt_sources import DEBIAN, KEYRINGS, find_keyring, host_network_settings, mirrors_for
from formation.pack.host_tools import run_tool
from formation.pack.store.caches import DAY_S, MONTH_S, TEMPORARY, Cache, cache_of

SUITES = ("bookworm", "trixie")
# Debian publishes four times a day. The first build on the next day picks up security updates.
INDEX_AGE_MAX_S = 24 * 3600
# The lists are 9 MB, and a slow mirror delivers 100 KB/s.
UPDATE_TIMEOUT_S = 600
DOWNLOAD_TIMEOUT_S = 3600
# The largest Debian tasks install about 2000 packages.
PACKAGE_COUNT_MAX = 4000
_INSTALLED = re.compile(r"^Inst ([a-z0-9][a-z0-9+.-]*(?::[a-z0-9]+)?) (?:\[\S+\] )?\(([A-Za-z0-9.+:~-]+) ", re.MULTILINE)
_HINT = "check the node's network and apt proxy, or set node.debian_mirror to a mirror that it can reach"

log = structlog.get_logger(__name__)

Package = tuple[str, str]
"""Name and version."""


def debian_caches(cache_dir: Path) -> Iterator[Cache]:
    """Describe what `DebianSuite` and the builds of Debian bases leave in the cache directory."""
    for architecture, suite in product(ARCHITECTURES, SUITES):
        directory = cache_of(cache_dir, architecture) / "debian" / suite
        cache = partial(Cache, name="Debian packages", directory=directory, lock_file=directory / "build.lock")
        yield cache(pattern="archives/*.deb", idle_max_s=MONTH_S)
        yield cache(pattern="bases/*", idle_max_s=MONTH_S)
        yield cache(pattern="*.bin", idle_max_s=DAY_S)
        # Each update replaces the lists, and a build falls back to them when the mirror is unreachable.
        yield cache(name="package lists", pattern="lists", idle_max_s=None)
        yield cache(name=TEMPORARY, pattern="update-*", idle_max_s=0.0)


class DebianSuite:
    """The package lists and packages of one suite in `SUITES`. All methods block, and nodes may share `cache_dir`.

    Args:
      mirror: the value of `node.debian_mirror`.
    """

    def __init__(self, cache_dir: Path, suite: str, *, mirror: Sequence[str] = (), architecture: Architecture = NATIVE) -> None:
        assert suite in SUITES
        self.suite, self.architecture, self._mirror = suite, architecture, mirror
        self.folder = cache_of(cache_dir, architecture).absolute() / "debian" / suite
        self.lists, self.archive = self.folder / "lists", self.folder / "archives"
        self.sources = DEBIAN.sources(suite, keyring=KEYRINGS[0])
        """The sources.list that build steps and images see."""
        self._sources_path = self.folder / "sources.list"

    def refresh(self, report: Callable[[str], None]) -> str:
        """Update the lists if they are stale, and return their digest as 64 hex digits.

        Raises:
          HostError: there are no cached lists and the download failed.
        """
        for tool in ("apt-get", "dpkg-deb"):
            if shutil.which(tool) is None:
                raise HostError(
                    f"{tool} is not installed; it is needed to build images from Debian packages",
                    hint=f"build on a node with Debian or Ubuntu, or copy {self.folder.parents[1]} from one",
                )
        keyring = find_keyring()
        with self._locked():
            has_lists = self._sources_path.exists() and len(self._releases()) >= len(self._used_sources()) > 0
            if not has_lists or time.time() - self.lists.stat().st_mtime > INDEX_AGE_MAX_S or self._has_other_mirror(keyring):
                report(f"fetching the package lists of Debian {self.suite}")
                try:
                    self._update(keyring, report)
                except HostError as exc:
                    if not has_lists:
                        raise
                    log.warning("debian.index_old", suite=self.suite, why=exc.message)
                    report(f"warning: using older package lists, which may lack security updates: {exc.message}")
            digest = hashlib.sha256()
            for release in self._releases():
                digest.update(hashlib.sha256(release.read_bytes()).digest())
            return digest.hexdigest()

    def _has_other_mirror(self, keyring: str) -> bool:
        if not self._mirror:
            return False
        wanted = mirrors_for(self.suite, self._mirror)[0].sources(self.suite, keyring=keyring)
        return not self._used_sources() <= set(wanted.splitlines())

    def _used_sources(self) -> set[str]:
        return set(self._sources_path.read_text().splitlines())

    def _update(self, keyring: str, report: Callable[[str], None]) -> None:
        """Download the lists from the first mirror that works. After a failure, the old lists and sources stay in place."""
        failures, mirrors = [], list(mirrors_for(self.suite, self._mirror))
        while mirrors:
            mirror = mirrors.pop(0)
            with tempfile.TemporaryDirectory(dir=self.folder, prefix="update-") as name:
                sources, lists = Path(name, "sources.list"), Path(name, "lists")
                sources.write_text(mirror.sources(self.suite, keyring=keyring))
                # apt downloads only what has changed. It deletes the lists of other sources, even if the update fails.
                shutil.copytree(self.lists, lists)
                # Without Error-Mode, apt exits with 0 when the mirror is unreachable.
                options = ("APT::Update::Error-Mode=any", f"Dir::Etc::SourceList={sources}", f"Dir::State::Lists={lists}")
                try:
                    self._apt("update", "-q", *(f"--option={option}" for option in options), timeout_s=UPDATE_TIMEOUT_S)
                except HostError as exc:
                    failures.append(exc)
                    today = datetime.now(UTC).date()
                    other = mirror.after_failure(self.suite, exc.message, may_use_archive=not self._mirror, today=today)
                    mirrors = mirrors or ([other] if other else [])
                    continue
                self.lists.rename(Path(name, "old"))
                sources.replace(self._sources_path)
                lists.rename(self.lists)
                os.utime(self.lists)
                if f"{self.suite}-security" in mirror.archived | mirror.omitted:
                    report(f"warning: Debian has retired {self.suite}, which gets no more security updates")
                return
        causes = dict.fromkeys((failures[0].message, failures[-1].message))
        raise HostError("; then ".join(causes), hint=_HINT) from failures[0]

    def index_files(self) -> dict[str, Path]:
        """Return the current package lists, by the file names that they have with `sources`."""
        files = {}
        for path in sorted(self.lists.glob(f"*_dists_{self.suite}*")):
            rest = path.name.rpartition("_dists_")[2]
            url = DEBIAN.security if rest.startswith(f"{self.suite}-security_") else DEBIAN.archive
            files[f"{url.removeprefix('http://').replace('/', '_')}_dists_{rest}"] = path
        return files

    def describe(self, *names: str) -> str:
        """Return the control fields of each package's newest version. Raises HostError if the lists have none of them."""
        with self._locked():
            return self._apt("show", "--no-all-versions", *names, timeout_s=UPDATE_TIMEOUT_S, program="apt-cache")

    def download(self, names: Iterable[str], folder: Path) -> None:
        """Download the newest versions of packages into `folder`. Raises HostError on failure."""
        with self._locked():
            self._download(names, folder)

    def _download(self, names: Iterable[str], folder: Path) -> None:
        wanted = tuple(names)
        try:
            # apt tries each package in turn, so an unreachable mirror shows much sooner with a single one.
            for batch in filter(None, (wanted[:1], wanted[1:])):
                self._apt("download", "-q", *batch, timeout_s=DOWNLOAD_TIMEOUT_S, cwd=folder)
        except HostError:
            # The mirror may have replaced a version since the last update, so the next build fetches the lists again.
            os.utime(self.lists, (0, 0))
            raise

    def _releases(self) -> list[Path]:
        return sorted(self.lists.glob("*Release"))

    def base_packages(self, index: str) -> tuple[Package, ...]:
        """Return the packages of a minimal system: essential and required ones, and apt. Raises HostError if apt fails.

        The result is cached for each `index` that `refresh` returns.
        """
        known = self.folder / "bases" / f"{index}.json"
        try:
            return tuple((str(name), str(version)) for name, version in json.loads(known.read_bytes()))
        except (OSError, ValueError):
            pass
        wanted = ("?essential", "?priority(required)", "apt", "debian-archive-keyring")
        with self._locked():
            text = self._apt("install", "-s", "--no-install-recommends", *wanted, timeout_s=UPDATE_TIMEOUT_S)
            packages = read_simulation(text)
            known.parent.mkdir(exist_ok=True)
            replace_durably(known, json.dumps(packages).encode())
        return packages

    def fetch(self, packages: Iterable[Package], report: Callable[[str], None]) -> tuple[Path, ...]:
        """Return the packages' files, downloading missing ones. Raises HostError if a download fails."""
        wanted = tuple(packages)
        with self._locked():
            missing = [package for package in wanted if self._find(package) is None]
            if missing:
                report(f"downloading {len(missing)} packages")
                self._download((f"{name}={version}" for name, version in missing), self.archive)
            found = [self._find(package) for package in wanted]
            if not all(found):
                name = wanted[found.index(None)][0]
                raise HostError(f"apt did not download {name}", hint=_HINT)
            for path in found:
                assert path is not None
                os.utime(path)
        return tuple(path for path in found if path is not None)

    def _find(self, package: Package) -> Path | None:
        name, version = package
        # apt escapes the epoch's colon in file names.
        pattern = f"{name.partition(':')[0]}_{version.replace(':', '%3a')}_*.deb"
        return next(iter(self.archive.glob(pattern)), None)

    def _apt(self, *words: str, timeout_s: float, cwd: Path | None = None, program: str = "apt-get") -> str:
        options = {
            "Dir::Etc::Main": "/dev/null",
            "Dir::Etc::Parts": "/dev/null",
            "Dir::Etc::SourceList": self._sources_path,
            "Dir::Etc::SourceParts": "/dev/null",
            "Dir::Etc::Preferences": "/dev/null",
            "Dir::Etc::PreferencesParts": "/dev/null",
            "Dir::State": self.folder,
            "Dir::State::Lists": self.lists,
            "Dir::State::status": self.folder / "status",
            "Dir::Cache": self.folder,
            # With no packages installed, it would be a second copy of pkgcache.bin.
            "Dir::Cache::srcpkgcache": "",
            "Dir::Cache::archives": self.archive,
            "APT::Architecture": self.architecture.name,
            "APT::Architectures": self.architecture.name,
            "Acquire::Languages": "none",
            "Acquire::GzipIndexes": "true",
            # apt's sandbox user may not be able to write to the cache directory.
            "APT::Sandbox::User": "root",
        }
        # apt reads APT_CONFIG first, so only there can the host's configuration files be switched off. The file is private.
        with tempfile.NamedTemporaryFile("w", encoding="utf-8", dir=self.folder, prefix="apt.conf-") as config:
            config.write(host_network_settings() + "".join(f'{name} "{value}";\n' for name, value in options.items()))
            config.flush()
            return run_tool([program, *words], timeout_s=timeout_s, hint=_HINT, cwd=cwd, env={"APT_CONFIG": config.name})

    @contextmanager
    def _locked(self) -> Iterator[None]:
        try:
            for folder in (self.lists / "partial", self.archive / "partial"):
                folder.mkdir(parents=True, exist_ok=True)
            with (self.folder / "build.lock").open("w") as file:
                fcntl.flock(file, fcntl.LOCK_EX)
                (self.folder / "status").touch()
                for left in self.folder.glob("update-*"):
                    shutil.rmtree(left, ignore_errors=True)  # left by a killed process, since we hold the lock
                yield
        except OSError as exc:
            raise HostError(f"cannot use {self.folder}: {exc}", hint=cache_hint(exc)) from exc


def read_simulation(text: str) -> tuple[Package, ...]:
    """Parse the untrusted output of `apt-get install -s`. Raises HostError if it lists too many packages."""
    found = tuple(sorted(set(_INSTALLED.findall(text))))
    if len(found) > PACKAGE_COUNT_MAX:
        raise HostError(
            f"cannot install {len(found)} packages at once; the limit is {PACKAGE_COUNT_MAX}",
            hint="split the INSTALL into several",
        )
    return found


def cache_hint(error: OSError) -> str:
    """Return the fix of a failure to use the cache of Debian's packages."""
    if isinstance(error, PermissionError):
        return "another user may own it, as after a command with sudo; give it back with chown -R"
    return "check that the disk has 200 MiB free and is writable"
