"""Roles that an account can have on an object. Each role includes the ones before it.

| role | permissions |
|---|---|
| viewer | read console output and logs |
| operator | start, stop, describe, run commands, and type into the console |
| manager | change the spec, delete |
| owner | grant and revoke roles, transfer ownership; an object has exactly one owner |
"""

from __future__ import annotations

from enum import IntEnum


class Role(IntEnum):
    """A role. A greater role includes all lesser ones."""

    VIEWER = 1
    OPERATOR = 2
    MANAGER = 3
    OWNER = 4
