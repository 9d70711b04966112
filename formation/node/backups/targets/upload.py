"""Makes one backup of an app at a target, and checks a target."""

from __future__ import annotations

from collections import Counter
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from formation.api.backups import BackupProgress, CheckedBackups
from formation.backup.target.messages import CheckTarget
from formation.backup.target.record import AppBackup
from formation.backup.target.repository import Repository, list_backups
from formation.backup.target.storage import check_writable
from formation.core.app import AppRecord
from formation.core.errors import ConflictError
from formation.core.units import format_count
from formation.node.backups.targets.connection import Connection
from formation.node.backups.targets.contents import Contents
from formation.node.backups.targets.settings import Target
from formation.node.backups.targets.sources import Sources
from formation.node.queries.node import NodeQueries
from formation.pack.service import PackService


@dataclass(slots=True, kw_only=True)
class Upload:
    """One backup. The caller has the target's lock."""

    reads: NodeQueries
    pack: PackService
    sources: Sources
    target: Target
    cache: Path
    app: AppRecord
    status: BackupProgress
    """Receives the progress."""
    backup: AppBackup | None = None
    """Set as soon as the target has the backup, even if pruning then fails."""
    sent_bytes: int = 0

    async def run(self) -> None:
        """Send what the target lacks, write the record, and prune."""
        app, target = self.app, self.target
        self._report("connecting to")
        with closing(Connection(target.access)) as connection:
            async with connection.packs(app.name, target.key.writer, self.cache) as packs:
                repository = Repository(connection.storage, packs, app.name, target.key)
                contents = Contents(
                    reads=self.reads, pack=self.pack, sources=self.sources, target=target, app=app, report=self._report
                )
                backup = await contents.send(connection, repository)
                name = await connection.run(repository.commit, backup, self.reads.state.view.account_keys(app.owner))
                self.backup, self.sent_bytes = backup, packs.sent_bytes
                self._report("pruning")
                if damaged := await connection.run(repository.prune, name, target.schedule):
                    raise damage_error(target, len(damaged))

    def _report(self, activity: str, done_bytes: int = 0, total_bytes: int = 0) -> None:
        self.status.update({"activity": f"{activity} {self.target.name}", "done_bytes": done_bytes, "total_bytes": total_bytes})


async def check_target(target: Target, cache: Path, options: CheckTarget, status: BackupProgress) -> list[CheckedBackups]:
    """Check this node's backups at a target, and return a row for each app. The next backup replaces damaged objects."""
    rows: list[CheckedBackups] = []
    with closing(Connection(target.access)) as connection:
        names = await connection.run(list_backups, connection.storage)
        await connection.run(check_writable, connection.storage)
        own = [name for name in names if name.writer == target.key.writer]
        others = Counter(name.app for name in names if name.writer != target.key.writer)
        for app in sorted({name.app for name in own} | {app for app, result in target.apps.items() if result.done_ms}):
            status.update({"activity": f"checking {app} at {target.name}"})
            async with connection.packs(app, target.key.writer, cache, reads_data=options.reads_data) as packs:
                repository, backups = Repository(connection.storage, packs, app, target.key), [n for n in own if n.app == app]
                damaged = await connection.run(repository.damaged, backups, rereads_records=True)
                for name in damaged if options.removes_damaged else ():
                    await connection.run(repository.remove, name)
                size_bytes = sum((await connection.run(packs.index.packs)).values())
            rows.append(
                {
                    "target": target.name,
                    "app": app,
                    "whole_count": len(backups) - len(damaged),
                    "size_bytes": size_bytes,
                    "damaged_ms": [name.taken_ms for name in damaged],
                    "unchecked_count": others[app],
                }
            )
    return rows + [
        CheckedBackups(target=target.name, whole_count=None, size_bytes=0, damaged_ms=[], app=app, unchecked_count=others[app])
        for app in sorted(others.keys() - {row["app"] for row in rows})
    ]


def damage_error(target: Target, count: int) -> ConflictError:
    """Return the error for backups that cannot be restored."""
    return ConflictError(
        f"the target has lost parts of {format_count(count, 'earlier backup')}, so nothing is pruned",
        hint=f"check its disk; to give those up: formation backup target check {target.name} --remove-damaged",
    )
