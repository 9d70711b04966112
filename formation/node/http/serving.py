"""The configuration and the errors of hypercorn's listeners, which the API and the dashboard share."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from hypercorn.config import Config

from formation.core.errors import HostError
from formation.node.http.connection import use_connections
from formation.supervision import first_error

API_DRAIN_S = 1.0
# A TLS handshake takes two round trips. This limits how long an idle client can hold a socket.
HANDSHAKE_TIMEOUT_S = 10.0
# The socket's mode (0600) controls access to the API.
_SOCKET_UMASK = 0o177
_ADDRESS_HINT = "choose another address with --api-socket or --api-tcp"


@contextlib.contextmanager
def listen_errors(where: str, *, what: str = "the API", hint: str = _ADDRESS_HINT) -> Iterator[None]:
    """Convert bind errors to `HostError`, including those that hypercorn wraps in exception groups."""
    try:
        yield
    except OSError as exc:
        raise HostError(f"{what} cannot listen on {where}: {exc.strerror or exc}", hint=hint) from exc
    except BaseExceptionGroup as group:
        refused, other = group.split(OSError)
        if refused is None or other is not None:
            raise
        first = first_error(refused)
        raise HostError(f"{what} cannot listen on {where}: {first.strerror or first}", hint=hint) from group


def http_config(bind: str) -> Config:
    """Return the configuration of a listener at `HOST:PORT` or `unix:PATH`."""
    use_connections()
    config = Config()
    config.bind = [bind]
    config.umask = _SOCKET_UMASK
    config.graceful_timeout = API_DRAIN_S
    config.errorlog = None
    config.accesslog = None
    config.include_server_header = False
    return config
