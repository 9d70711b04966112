"""The path under which version 0.3.0 has offered the result type of `Apps.outdated`."""

from formation.apps.updates.outdated import Status, TagStatus, tag_statuses

__all__ = ["Status", "TagStatus", "tag_statuses"]
