"""What an owner signs to turn on an app's unattended updates."""

from __future__ import annotations

from typing import Literal

import msgspec

from formation.core.model.workload.update_policy import UpdatePolicy

KIND = "update"

Asked = Literal["", "check", "apply"]


class UpdateRequest(msgspec.Struct, frozen=True, kw_only=True):
    """The request of the workflow `update/APP`."""

    policy: UpdatePolicy
    is_from_file: bool = False
    """The policy ends when it leaves the Compose file."""
    asked: Asked = ""
    """What the first run does, whatever the policy's mode and times."""
