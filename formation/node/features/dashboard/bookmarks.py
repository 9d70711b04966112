"""Lets a paired browser recover a session that it has deleted from its storage.

Safari deletes a site's storage after a month without a visit, but keeps bookmarks and a server's cookies. Neither
may have the secret: a cookie also goes to the apps on the host's other ports, and people share addresses. So each has one half.
"""

from __future__ import annotations

from formation.node.http.caller import Scope

RESUME_PATH = "/resume"
# Browsers allow no more. Each visit renews the cookie.
COOKIE_LIFETIME_S = 400 * 24 * 3600
_COOKIE = "__Secure-formation="
_ATTRIBUTES = f"Max-Age={COOKIE_LIFETIME_S}; Path={RESUME_PATH}; Secure; HttpOnly; SameSite=Strict"


def split_secret(secret: str) -> tuple[tuple[bytes, bytes], str]:
    """Return the header that sets the cookie, and the half for the page's address."""
    middle = len(secret) // 2
    return (b"set-cookie", f"{_COOKIE}{secret[:middle]}; {_ATTRIBUTES}".encode()), secret[middle:]


def joined_secret(scope: Scope, bookmark: str) -> str:
    """Return the secret that a request's cookie and the half from a bookmark make."""
    headers = (value.decode("ascii", "replace") for name, value in scope["headers"] if name == b"cookie")
    cookies = (cookie.strip() for cookie in ";".join(headers).split(";"))
    return next((each.removeprefix(_COOKIE) for each in cookies if each.startswith(_COOKIE)), "") + bookmark
