"""Generates the files for USER and ENV: passwd, group and shadow rows, home directories, SSH keys and profiles."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from formation.core.errors import UsageError
from formation.pack.fs.cpio import CpioEntry, directory, regular_file
from formation.pack.fs.runtime_files import export_lines, profile_entries
from formation.pack.manifest import ImageConfig, UserAccount

ACCOUNT_TABLES = ("passwd", "group", "shadow")
# The first uid of users that USER creates, as in Debian.
_UID_FIRST = 1000
_UID_END = 60000

BASE_ETC_FILES: Mapping[str, str] = {
    "passwd": "root:x:0:0:root:/root:/bin/sh\nnobody:x:65534:65534:nobody:/nonexistent:/bin/false\n",
    "group": "root:x:0:\ntty:x:5:\nsudo:x:27:\nnogroup:x:65534:\n",
    # Root's password is locked. The console opens a root shell without a login.
    "shadow": "root:*:19000:0:99999:7:::\nnobody:*:19000:0:99999:7:::\n",
    "profile": 'for file in /etc/profile.d/*.sh; do [ ! -r "$file" ] || . "$file"; done\nunset file\nPS1=\'\\u@\\h:\\w\\$ \'\n',
    "nsswitch.conf": "passwd: files\ngroup: files\nshadow: files\nhosts: files dns\n",
    "shells": "/bin/sh\n/bin/ash\n",
}
"""The /etc files of the busybox base."""


def account_entries(config: ImageConfig, tables: Mapping[str, bytes], *, is_finished: bool = True) -> Iterator[CpioEntry]:
    """Yield the files for an image's users and their logins.

    Args:
      tables: the image's passwd, group and shadow files. Missing ones default to the busybox base's.
      is_finished: if False, only create the users, so that build steps can refer to them.

    Raises:
      UsageError: one of the image's tables is malformed.
    """
    if config.users:
        yield from _user_entries(config, tables, is_finished=is_finished)
    if not is_finished:
        return
    yield from profile_entries([(v.key, v.value) for v in config.env if v.scope == "system"])
    root = [v for v in config.env if v.scope == "user:root"]
    if root and not any(user.name == "root" for user in config.users):
        yield regular_file("root/.profile", export_lines((v.key, v.value) for v in root))


def _user_entries(config: ImageConfig, own: Mapping[str, bytes], *, is_finished: bool) -> Iterator[CpioEntry]:
    tables = {name: _table(name, own) for name in ACCOUNT_TABLES}
    taken = (int(row[2]) for row in tables["passwd"].values() if _UID_FIRST <= int(row[2]) < _UID_END)
    uid = max(taken, default=_UID_FIRST - 1)
    for user in config.users:
        if user.name not in tables["passwd"]:
            uid += 1
        home, owner_id = _add_user(user, uid, tables)
        yield directory(home, 0o700, owner_id=owner_id)
        if is_finished:
            yield from _own_files(config, user, home, owner_id)
    for name, rows in tables.items():
        text = "".join(":".join(row) + "\n" for row in rows.values())
        yield regular_file(f"etc/{name}", text.encode(), 0o600 if name == "shadow" else 0o644)


def _add_user(user: UserAccount, uid: int, tables: dict[str, dict[str, list[str]]]) -> tuple[str, int]:
    """Add a user's rows to the tables. Return (home directory without the leading slash, uid)."""
    passwd, group, shadow = tables["passwd"], tables["group"], tables["shadow"]
    known = passwd.get(user.name)
    number, home = (known[2], known[5]) if known else (str(uid), f"/home/{user.name}")
    passwd[user.name] = [user.name, "x", number, known[3] if known else number, user.name, home, user.shell]
    if not known:
        group.setdefault(user.name, [user.name, "x", number, ""])
    locked = "!" if user.lock_password else ""
    # A last-change date of 0 makes login ask for a new password.
    shadow[user.name] = [
        user.name,
        locked + (user.password_hash or ("*" if not locked else "")),
        "0" if user.password_expired else "19000",
        "0",
        "99999",
        "7",
        "",
        "",
        "",
    ]
    for name in (*user.groups, *(["sudo"] if user.sudo else [])):
        row = group.setdefault(name, [name, "x", _free_gid(group), ""])
        members = [m for m in row[3].split(",") if m]
        row[3] = ",".join(dict.fromkeys([*members, user.name]))
    return home.strip("/"), int(number)


def _own_files(config: ImageConfig, user: UserAccount, home: str, owner_id: int) -> Iterator[CpioEntry]:
    own = [(v.key, v.value) for v in config.env if v.scope == f"user:{user.name}"]
    if own:
        yield regular_file(f"{home}/.profile", export_lines(own), owner_id=owner_id)
    if user.ssh_authorized_keys:
        keys = "".join(f"{key}\n" for key in user.ssh_authorized_keys).encode()
        yield directory(f"{home}/.ssh", 0o700, owner_id=owner_id)
        yield regular_file(f"{home}/.ssh/authorized_keys", keys, 0o600, owner_id=owner_id)
    if user.sudo:
        yield regular_file(f"etc/sudoers.d/{user.name}", f"{user.name} ALL=(ALL) NOPASSWD:ALL\n".encode(), 0o440)


def _free_gid(group: Mapping[str, Sequence[str]]) -> str:
    taken = {row[2] for row in group.values()}
    return next(str(gid) for gid in range(_UID_FIRST + 1000, _UID_END) if str(gid) not in taken)


_COLUMNS = {"passwd": 7, "group": 4, "shadow": 9}


def _table(name: str, own: Mapping[str, bytes]) -> dict[str, list[str]]:
    """Parse the image's /etc table, or else the base's, into rows keyed by name."""
    text = own[name].decode("utf-8", "replace") if name in own else BASE_ETC_FILES[name]
    rows = [line.split(":") for line in text.splitlines() if line.strip()]
    for row in rows:
        if len(row) != _COLUMNS[name] or (name != "shadow" and not row[2].isdigit()):
            raise UsageError(
                f"/etc/{name}: malformed line {':'.join(row)[:40]!r}", hint="fix the file that COPY adds, or remove USER"
            )
    return {row[0]: row for row in rows}
