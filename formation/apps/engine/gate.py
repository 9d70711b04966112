"""Waits until the nodes of an app enforce its gate. `Turn.set_changing` closes and opens it."""

from __future__ import annotations

import time

from formation.api.apps import GET_GATE
from formation.apps.engine.session import AppSession
from formation.core.errors import ConflictError, UnavailableError
from formation.core.own_names import own_name

# A node confirms within a second, unless it is restarting.
TIMEOUT_S = 60.0
POLL_S = 0.25


def await_closed_gate(session: AppSession, *, timeout_s: float = TIMEOUT_S) -> None:
    """Return once nothing outside the app has a connection to it, or can get one.

    Raises:
      ConflictError: no workflow closes the gate.
      UnavailableError: a node has not confirmed in time.
    """
    _await_gate(session, is_closed=True, timeout_s=timeout_s)


def await_open_gate(session: AppSession, *, timeout_s: float = TIMEOUT_S) -> None:
    """The opposite of `await_closed_gate`. The nodes also open a gate without being asked."""
    _await_gate(session, is_closed=False, timeout_s=timeout_s)


def _await_gate(session: AppSession, *, is_closed: bool, timeout_s: float) -> None:
    deadline_s = time.monotonic() + timeout_s
    failure = f"cannot {'stop' if is_closed else 'resume'} the traffic of {own_name(session.name)}"
    while True:
        gate = session.api.fetch(GET_GATE, session.name, query={"owner": session.owner})
        if gate["is_closed"] != is_closed:
            cause = "its update was interrupted" if is_closed else "it is being updated"
            raise ConflictError(f"{failure}: {cause}", hint=f"formation app show {session.name}")
        if not gate["unconfirmed"]:
            return
        if time.monotonic() >= deadline_s:
            node, reason = min(gate["unconfirmed"].items())
            raise UnavailableError(f"{failure} on node {node}: {reason}", hint="run formation doctor there")
        time.sleep(POLL_S)
