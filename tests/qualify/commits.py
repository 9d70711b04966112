"""Decides whether two commits have the same code, so that the second may continue the qualification of the first.

Every tracked file is code, except for results and the manual's prose. The blocks of a Markdown page are code, because tests run
them.
"""

from __future__ import annotations

import hashlib
import re
import subprocess
from pathlib import Path

from formation.core.errors import UsageError

RESULTS = ("bench/figures.jsonl", "docs/dashboard.png", "docs/internals/figures/")
_BLOCK = re.compile(rb"^ *```.*?^ *```", re.MULTILINE | re.DOTALL)


def git(repository: Path, *arguments: str | Path) -> bytes:
    done = subprocess.run(("git", *arguments), cwd=repository, capture_output=True, check=False)
    if done.returncode:
        cause = done.stderr.decode(errors="replace").strip()
        raise UsageError(
            f"git {arguments[0]} failed in {repository}: {cause}", hint="use a whole clone, and one of its commits"
        )
    return done.stdout


def resolve(repository: Path, revision: str) -> str:
    return git(repository, "rev-parse", "--verify", "--end-of-options", f"{revision}^{{commit}}").decode().strip()


def code_digest(repository: Path, commit: str) -> str:
    digest = hashlib.sha256()
    for entry in git(repository, "ls-tree", "-rz", commit).decode().split("\0")[:-1]:
        description, _, path = entry.partition("\t")
        if path.endswith(".md") and not path.startswith(("formation/", "examples/")):
            for block in _BLOCK.findall(git(repository, "cat-file", "blob", description.split()[2])):
                digest.update(b"%s\0%s\0" % (path.encode(), block))
        elif not path.startswith(RESULTS):
            digest.update(f"{entry}\0".encode())
    return digest.hexdigest()[:12]
