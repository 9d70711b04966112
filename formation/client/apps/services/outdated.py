"""A released path of `formation.apps.updates.outdated`."""

from formation.apps.updates.outdated import Status, TagStatus, tag_statuses

__all__ = ["Status", "TagStatus", "tag_statuses"]
