"""The child process that checks or calls one URL. It reads a `Call` as JSON on stdin, and writes the error, if any, to stdout.

The libraries' messages can contain any part of the URL, so errors are composed only of fixed phrases and status codes.
"""

from __future__ import annotations

import json
import logging
import re
import signal
import sys
from urllib.parse import unquote

from formation.core.crypto.trust_store import trust_as_the_host_does
from formation.core.linux.connection_errors import connection_cause

# Above the libraries' own timeouts. The alarm also ends a worker whose node was killed.
LIFETIME_S = 45
_HEARTBEAT_TIMEOUT_S = 10.0
# A URL travels to the owner's other nodes, so it may not refer to a node's desktop, devices or files.
_LOCAL_MODULES = frozenset({"blink1", "dbus", "glib", "gnome", "macosx", "syslog", "windows"})
_FILE_OPTION = re.compile(r"[?&;][\s+]*(template|keyfile|subfile|pgpkey|pgppub|pgpprv)[\s+]*=", re.IGNORECASE)
_STATUS = re.compile(r"(?:error=|Exception: \()([3-5]\d\d)\b")


def notify(url: str, *, title: str, body: str, level: str, is_check: bool) -> str:
    """Send a message through Apprise. Return the error, or an empty string."""
    if option := _FILE_OPTION.search(unquote(url)):
        return f"the option {option[1]} is not supported, because it can name a file on the node"

    import apprise

    asset = apprise.AppriseAsset(app_id="Formation", app_desc="Formation", image_url_mask="", image_url_logo="")
    service = apprise.Apprise.instantiate(url, asset=asset)
    if service is None:
        return "Apprise does not know its scheme, or a part of it is missing or invalid"
    if type(service).__module__.rpartition(".")[2] in _LOCAL_MODULES:
        return "services on the node's own desktop or system log are not supported"
    if is_check:
        return ""
    logging.getLogger("apprise").setLevel(logging.DEBUG)
    result = apprise.Apprise(service, asset=asset).notify(body, title, level, body_format="text", log_level=logging.DEBUG)
    # Debug lines also repeat the message, whose text must not be taken for the cause.
    lines = (entry.message for entry in result.logs() if entry.level != "DEBUG" or "Exception" in entry.message[:40])
    return "" if result else _cause("\n".join(lines))


def ping(url: str, *, is_check: bool) -> str:
    """Request a heartbeat URL. Return the error, or an empty string."""
    import httpx

    try:
        parsed = httpx.URL(url)
        if parsed.scheme not in ("http", "https") or not parsed.host:
            return "a heartbeat URL must start with https:// or http://, and a host"
        if is_check:
            return ""
        with httpx.stream("GET", parsed, timeout=_HEARTBEAT_TIMEOUT_S, follow_redirects=True) as response:
            return "" if response.is_success else f"the server responded with status {response.status_code}"
    except (httpx.InvalidURL, ValueError):
        return "the URL is malformed"
    except httpx.HTTPError as exc:
        return _cause(str(exc))


def _cause(log: str) -> str:
    if status := _STATUS.search(log):
        return f"the server responded with status {status[1]}"
    return connection_cause(log) or "the service did not accept the request"


def main() -> None:
    """Carry out the call on stdin."""
    signal.alarm(LIFETIME_S)
    trust_as_the_host_does()
    call = json.load(sys.stdin.buffer)
    sys.stdout.write(ping(call["url"], is_check=call["is_check"]) if call.pop("is_heartbeat") else notify(**call))


if __name__ == "__main__":
    main()
