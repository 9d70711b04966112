"""Turns the failure of a system call into an error for the operator."""

from __future__ import annotations

from formation.core.errors import host_errors

__all__ = ["CHECK_SPACE", "host_errors"]

CHECK_SPACE = "check the free space on the node's disk"
