"""Names the cause of a failed connection without repeating a library's message, which may contain a secret."""

from __future__ import annotations

_CAUSES = {
    "connection refused": "the connection was refused",
    "timed out": "the connection timed out",
    "name or service not known": "the hostname was not found",
    "name resolution": "the hostname could not be resolved",
    "unreachable": "the network is unreachable",
    "no route to host": "the host is unreachable",
    "certificate verify failed": "the server's certificate is not trusted",
    "[ssl": "the TLS handshake failed",
    "starttls extension": "the server does not offer STARTTLS",
}


def connection_cause(message: str) -> str:
    """Return a fixed phrase for a message, or "" if the message is not about a connection."""
    return next((cause for phrase, cause in _CAUSES.items() if phrase in message.lower()), "")
