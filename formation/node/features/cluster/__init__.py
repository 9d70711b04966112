"""Cluster membership: invitations, changes of the committee, and leaving."""
