"""Gets the files of a clone, or of one commit from a clone or a server. Functions raise HostError."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path

from formation.core.errors import HostError
from formation.packaging.versions.programs import run

# What they deliver runs as the node, so the protocols that authenticate no server are left out.
_PROTOCOLS = "https:ssh:file"
_VERSION_FILE = "formation/__init__.py"
# More than the pulls between two restarts of a node.
_REFLOG_COUNT_MAX = 200
# Editors and merges leave these.
_LITTER = (".*", "*~", "\\#*", "*.orig", "*.rej")


def is_url(source: str) -> bool:
    """Whether git would take this for another machine's repository, or for a file URL."""
    return re.match(r"[a-z][a-z+]*://|[\w.@-]+:", source) is not None


def source_files(clone: Path) -> list[str] | None:
    """Return the tracked files and the new code, but nothing else that the user keeps there; None if git does not know."""
    if (clone / ".git").exists():
        with suppress(HostError):
            tracked = _git(clone, "ls-files", "-z")
            excluded = ("--exclude-standard", *(f"--exclude={pattern}" for pattern in _LITTER))
            new = _git(clone, "ls-files", "-z", "--others", *excluded, "--", "formation")
            return [name for name in (tracked + new).split("\0") if (clone / name).is_file()]
    return None


def export(clone: Path, revision: str, directory: Path) -> None:
    """Write a revision's files into a new directory, and leave the clone as it is."""
    archive, what, hint = directory.with_suffix(".tar"), f"cannot read {revision} in {clone}", "git tag lists the tags"
    _git(clone, "archive", "--output", str(archive), "--end-of-options", revision, what=what, hint=hint)
    directory.mkdir()
    run("tar", "--no-same-owner", "-xf", archive, "-C", directory, what=what, hint="check the free space")


def fetch(url: str, tag: str, directory: Path) -> None:
    """Write the files of a server's tag, branch or commit into a new directory."""
    clone = directory.with_suffix(".git")
    clone.mkdir()
    what, hint = f"cannot fetch {tag}", "check the tag and the URL, which must use HTTPS or SSH"
    _git(clone, "init", "--quiet", "--bare", what=what, hint=hint)
    _git(clone, "fetch", "--quiet", "--depth=1", "--", url.removeprefix("git+"), tag, what=what, hint=hint)
    export(clone, "FETCH_HEAD", directory)


def earlier_commit(clone: Path, version: str, *, at_s: float) -> str | None:
    """Return the commit of this version that the clone had before it was last changed; None if it is unchanged since `at_s`."""
    with suppress(HostError):
        head = _git(clone, "rev-parse", "HEAD")
        # Each line has a commit, and when the clone changed to it.
        log = _git(clone, "reflog", f"--max-count={_REFLOG_COUNT_MAX}", "--date=unix", "--format=%H %gd")
        earlier = [commit for commit, changed_s in re.findall(r"(\w+) .*\{(\d+)\}", log) if int(changed_s) <= at_s]
        # Without a log, the last commit before the version changed is the best guess.
        changes = _git(clone, "log", "--first-parent", "--format=%P", "--", _VERSION_FILE).splitlines()
        for commit in (*earlier[:1], head, *(parents.split()[0] for parents in changes if parents)):
            if f'"{version}"' in _git(clone, "show", f"{commit}:{_VERSION_FILE}"):
                return None if commit == head else commit
    return None


def _git(clone: Path, *words: str, what: str = "cannot read the clone", hint: str = "") -> str:
    # Under sudo, the clone belongs to another user. Its code is being installed anyway.
    options = ("-c", f"safe.directory={clone.resolve()}", "-C", clone)
    return run("git", *options, *words, what=what, hint=hint, env={"GIT_ALLOW_PROTOCOL": _PROTOCOLS}).strip()
