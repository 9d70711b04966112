"""Removes names and addresses from the text of a failure.

Such a text may quote any program, so no list of patterns could be complete. A word therefore stays only if it has a shape that
cannot be an address or a path, and is not one of this machine's names.
"""

from __future__ import annotations

import os
import pwd
import re
import socket
import sys
from collections.abc import Collection, Mapping
from pathlib import Path

from formation.core.config import SETTINGS, Value

HIDDEN = "[left out]"
# Programs quote the names that they were given. An apostrophe follows a letter, and a quotation mark does not.
_QUOTED = re.compile(r"""(?<!\w)'[^'\n]*'|"[^"\n]*"|‘[^’\n]*’""")
_PUNCTUATION = ".,:;!?()[]`"
_PLAIN_SHAPES = (
    r"-{0,2}[A-Za-z][A-Za-z_-]{0,23}('s)?",
    # Such as mke2fs. A longer word with digits can spell an address, as dhcp-10-0-0-1 and enx525400abcdef do.
    r"[A-Za-z][A-Za-z0-9_-]{0,7}",
    r"[0-9]{1,10}(\.[0-9]{1,3}){0,2}([KMGT]i?B|m?s|%)?",
    r"/dev/(kvm|net/tun|fuse)|qemu-system-(x86_64|aarch64)",
)
_PLAIN = re.compile("|".join(_PLAIN_SHAPES))
# Programs make names from other names: anna-nas_backup, anna2. Shorter parts would match ordinary words.
_NAME_PART = re.compile(r"[a-z]{3,}")
_HOST_NAME = re.compile(r"(?://|@)([A-Za-z0-9.-]+)")
_NAME_SETTINGS = ("node.name", "node.data_dir", "node.cache_dir", "node.public_address")
# The parts of default paths and of the user libvirt-qemu, which name nobody.
_COMMON = frozenset(
    {"formation", "var", "lib", "cache", "local", "share", "home", "root", "usr", "tmp", "lan", "auto", "packages", "qemu"}
)
_FIRST_USER_ID = 1000


def local_names(settings: Mapping[str, Value]) -> set[str]:
    """Return the words in the names of this machine, its users, its node and their directories."""
    users = [user for user in pwd.getpwall() if user.pw_uid >= _FIRST_USER_ID or user.pw_uid == os.geteuid()]
    texts = [socket.gethostname(), sys.prefix, str(Path(__file__).parents[3]), os.environ.get("HOME", "")]
    texts += [str(settings[name].value) for name in _NAME_SETTINGS]
    texts += [text for user in users for text in (user.pw_name, user.pw_dir)]
    return {part for text in texts for word in re.findall(r"[^/.\s]+", text) for part in _parts(word)} - _COMMON


def anonymous(text: str, names: Collection[str]) -> str:
    """Return the text without the words in `names`, which are in lower case, and without anything that may be an address."""
    hidden = {*names, *(host.lower() for host in _HOST_NAME.findall(text))}

    def replace(found: re.Match[str]) -> str:
        word = found[0].strip(_PUNCTUATION)
        is_plain = not word or word in SETTINGS or bool(_PLAIN.fullmatch(word))
        is_named = not hidden.isdisjoint(_parts(word))
        # Of an address such as fd00::, only the punctuation shows what it is.
        return found[0] if is_plain and not is_named and "::" not in found[0] else HIDDEN

    return re.sub(r"\S+", replace, _QUOTED.sub("''", text))


def _parts(word: str) -> set[str]:
    word = word.lower().removesuffix("'s")
    return {word, *filter(None, re.split("[_-]", word)), *_NAME_PART.findall(word)}
