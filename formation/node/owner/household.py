"""Decides whose problems a node shows to whom.

Every node sees the VMs, hostnames and backup targets of all accounts, but only their own account can repair or remove them. A
node therefore shows its operator only those of its *household*: its owners, the accounts in `node.operators`, and the accounts
that have been used on its unix socket, as from a laptop through SSH. Any other caller gets only its own.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from functools import partial
from pathlib import Path

import trio

from formation.core.errors import HostError
from formation.core.files.atomic_write import disk_errors, replace_durably
from formation.core.files.formats import UnreadableFileError, encode_file, read_list
from formation.node.owner.problem import Problem
from formation.node.owner.settings import OwnerSettings

FILE_NAME = "household.json"
# The accounts that were first used longest ago are forgotten.
USED_COUNT_MAX = 64


class Household:
    """The accounts of the people who run this node."""

    def __init__(self, data_dir: Path, owners: OwnerSettings, operators: Collection[str]) -> None:
        self._path, self._owners, self._operators = data_dir / FILE_NAME, owners, operators
        self._lock = trio.Lock()
        self._used: list[str] = []
        self._is_saved = True
        # The next command of each account restores what a damaged file has lost.
        with suppress(UnreadableFileError):
            self._used = list(read_list(self._path, "accounts", str, fix=""))

    def owners(self) -> Collection[str]:
        """Return the accounts that own this node."""
        return self._owners.accounts()

    def includes(self, account: str) -> bool:
        """Whether an account belongs to it. A node without an owner, as from release 0.2.0, cannot tell, and includes all."""
        owners = self._owners.accounts()
        return not owners or account in owners or account in self._operators or account in self._used

    def local_accounts(self) -> list[str]:
        """Return the accounts that own this node, and then those that have been used on its unix socket."""
        return list(dict.fromkeys((*self._owners.accounts(), *self._used)))

    def has_local_access(self, account: str) -> bool:
        """Whether an account is one of `local_accounts`."""
        return account in self._owners.accounts() or account in self._used

    def shows(self, problem: Problem, viewer: str) -> bool:
        """Whether to show a problem to an account, or to this node's operator if `viewer` is empty."""
        if not problem.account:
            return True
        return problem.account == viewer if viewer else self.includes(problem.account)

    async def note_use(self, account: str) -> None:
        """Remember an account whose intent has arrived on the unix socket. A full disk does not fail that intent."""
        if account not in self._used and account not in self._owners.accounts():
            self._used, self._is_saved = [*self._used, account][-USED_COUNT_MAX:], False
        if not self._is_saved:
            with suppress(HostError):
                await self._save()

    async def forget(self, account: str) -> None:
        """Remove an account from `local_accounts`. Raises `HostError` if that would not outlast a restart."""
        await self._save(without=account)
        await self._owners.disown(account)

    async def _save(self, *, without: str = "") -> None:
        async with self._lock:
            used = [each for each in self._used if each != without]
            with disk_errors(self._path):
                await trio.to_thread.run_sync(partial(replace_durably, self._path, encode_file({"accounts": used}), mode=0o600))
            self._used = [each for each in self._used if each != without]
            self._is_saved = used == self._used
