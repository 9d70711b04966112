"""A released path of `formation.apps.status.app_status`."""

from formation.apps.status.app_status import AppStatus, AppSummary, Interruption, MemberStatus, ReleaseStatus, ServiceStatus

__all__ = ["AppStatus", "AppSummary", "Interruption", "MemberStatus", "ReleaseStatus", "ServiceStatus"]
