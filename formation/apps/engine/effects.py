"""What a release has done to an app's data so far."""

from __future__ import annotations

import msgspec

from formation.core.app import BindMount
from formation.core.own_names import own_name


class Effects(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The deployer adds to it, and then calls its `beat`, so that a later runner can get it."""

    points: dict[str, str] = {}
    """For each VM, the name of the point that was taken before the release changed it."""
    containers: dict[str, set[str]] = {}
    """For an app VM among `points`, the containers whose data may have changed since."""
    restore_options: str = ""
    """The options of `app restore` for the first backup that a target took in place of a point."""
    transferred: list[BindMount] = []
    edits: list[tuple[BindMount, bytes]] = []
    """The sends that may have changed files which a service already had, each with the digest of its local tree."""

    def ways_back(self, app: str) -> list[str]:
        """Return the lines that say how to get the earlier data."""
        lines = []
        for holder, point in self.points.items():
            for vm in sorted(self.containers.get(holder, [holder])):
                command = f"formation backup restore {vm} {point}"
                lines.append(f"The data of {own_name(vm)} was not reverted. To get back what it had before: {command}")
        if self.restore_options:
            command = f"formation app restore {app} {self.restore_options}"
            lines.append(f"The data of {app} was not reverted. To get back what it had before: {command}")
        elif self.points:
            lines.append(f"For backups of the whole app: formation app restore {app} --list")
        return lines
