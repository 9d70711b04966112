"""Talks to an ACME authority (RFC 8555) through certbot's library. All calls block.

This module adds three things to the library: it honours `Retry-After` in every response, tells the authority which certificate
an order replaces (RFC 9773), and registers with external account binding. The binding's HMAC key is read from its file only to
register, and appears in no message.
"""

from __future__ import annotations

import base64
import datetime
import os
import re
import time
from collections.abc import Callable
from dataclasses import dataclass
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from pathlib import Path
from typing import Any

from acme import challenges, client, crypto_util, errors, messages
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from josepy.json_util import field
from josepy.jwa import ES256
from josepy.jwk import JWK, JWKEC
from requests.adapters import HTTPAdapter

from formation.core.crypto.trust_store import ca_file, default_context
from formation.core.errors import HostError, UsageError
from formation.core.files.atomic_write import replace_durably
from formation.core.files.user_file import read_user_text

# Let's Encrypt's longest rate limit lasts a week.
RETRY_AFTER_S_MAX = 7 * 24 * 3600.0
# Other hostnames wait while an order is polled, so it has a deadline. Commercial authorities can take minutes.
ORDER_TIMEOUT_S = 300.0
_REQUEST_TIMEOUT_S = 20
_COMPLAINT_LENGTH_MAX = 300
_BINDING_KEY_SIZE_MAX_BYTES = 4096
_BINDING_KEY = re.compile(r"[A-Za-z0-9+/_-]{2,}={0,2}")
_BINDING_SETTINGS = "node.ingress_acme_eab_key_id and node.ingress_acme_eab_key_file"


@dataclass(frozen=True, slots=True, kw_only=True)
class AccountBinding:
    """The credentials for external account binding (RFC 8555 section 7.3.4)."""

    key_id: str
    key_file: Path


class _ReplacingOrder(messages.NewOrder):
    """An order that names the certificate that it renews (RFC 9773 section 5)."""

    replaces: str = field("replaces")


class _HostTrust(HTTPAdapter):
    """Accepts the authorities that the host trusts, besides those in the file that a request names."""

    def __init__(self) -> None:
        super().__init__()
        self._context = default_context()

    def build_connection_pool_key_attributes(self, request: Any, verify: Any, cert: Any = None) -> Any:
        host, pool = super().build_connection_pool_key_attributes(request, verify, cert)
        return host, {**pool, "ssl_context": self._context}


class _Network(client.ClientNetwork):
    """The library's HTTP client, which otherwise discards the headers of an error response."""

    retry_after_s = 0.0
    """The delay that the latest response asked for."""
    status = 0
    """The status of the latest response."""
    replaces = ""
    """The identifier of the certificate that the next order replaces."""

    def _send_request(self, method: str, url: str, *args: Any, **kwargs: Any) -> Any:
        self.retry_after_s, self.status = 0.0, 0
        response = super()._send_request(method, url, *args, **kwargs)
        self.retry_after_s = parse_retry_after(response.headers.get("Retry-After", ""), now_s=time.time())
        self.status = response.status_code
        return response

    def post(self, url: str, obj: Any, **kwargs: Any) -> Any:
        """Send a signed request."""
        if isinstance(obj, messages.NewOrder) and self.replaces:
            try:
                return super().post(url, _ReplacingOrder(identifiers=obj.identifiers, replaces=self.replaces), **kwargs)
            except errors.Error:
                # The certificate may be replaced already, or belong to another account. A plain order then still works.
                if self.retry_after_s or self.status == HTTPStatus.TOO_MANY_REQUESTS:
                    raise
        return super().post(url, obj, **kwargs)


class Authority:
    """One session with an authority. Its methods raise whatever the library raises; see `describe_error`.

    Args:
      directory: the authority's directory URL.
      key_path: the account key, created on first use.
    """

    def __init__(self, directory: str, *, key_path: Path, binding: AccountBinding | None) -> None:
        self._directory = directory
        self._key_path = key_path
        self._binding = binding
        self._network = _Network(alg=ES256, user_agent="formation", timeout=_REQUEST_TIMEOUT_S)
        self.has_ordered = False
        """Whether an order was sent, which counts against the authority's limits."""

    @property
    def retry_after_s(self) -> float:
        """The delay that the authority's latest response asked for; 0 if it named none."""
        return self._network.retry_after_s

    @property
    def is_delay_global(self) -> bool:
        """Whether that delay applies to all hostnames. A rate limit on an order may concern only its own domain."""
        status = self._network.status
        return status == HTTPStatus.SERVICE_UNAVAILABLE or (status == HTTPStatus.TOO_MANY_REQUESTS and not self.has_ordered)

    def renewal_time(self, pem: bytes) -> datetime.datetime | None:
        """Return a random time in a certificate's suggested renewal window, or None if the authority suggests none."""
        return self._connect().renewal_time(pem)[0]

    def order(
        self, hostname: str, key: bytes, *, replaces: bytes | None, show: Callable[[dict[str, str]], None], by_dns: bool
    ) -> bytes:
        """Order a certificate and return its chain as PEM.

        Args:
          replaces: the current certificate as PEM, if the authority has given renewal information about it.
          show: publishes the challenge responses, keyed by hostname and path, or by the name of a TXT record.
          by_dns: whether to answer `dns-01` and not `http-01`.
        """
        authority = self._connect()
        account = self._log_in(authority)
        self.has_ordered, self._network.replaces = True, _certificate_id(replaces) if replaces else ""
        order = authority.new_order(crypto_util.make_csr(key, [hostname]))
        deadline = _order_deadline()
        try:
            for authorization in order.authorizations:
                if authorization.body.status != messages.STATUS_VALID:
                    challenge = _offered(authorization, challenges.DNS01 if by_dns else challenges.HTTP01)
                    response, answer = challenge.response_and_validation(account)
                    name = hostname.removeprefix("*.")
                    show({challenge.validation_domain_name(name) if by_dns else name + challenge.path: answer})
                    # A record may have taken minutes to appear.
                    deadline = _order_deadline()
                    authority.answer_challenge(challenge, response)
                    self._await_validation(authority, authorization, deadline)
        finally:
            show({})
        try:
            order = authority.begin_finalization(order)
        except messages.Error as exc:
            # `poll_finalization` repeats the request once the order is ready.
            if exc.code != "orderNotReady":
                raise
        if order.body.status != messages.STATUS_VALID:
            self._pause(deadline)
        return str(authority.poll_finalization(order, deadline).fullchain_pem).encode()

    def _connect(self) -> client.ClientV2:
        self._network.verify_ssl = _trusted_roots()
        self._network.session.mount("https://", _HostTrust())
        return client.ClientV2(client.ClientV2.get_directory(self._directory, self._network), self._network)

    def _log_in(self, authority: client.ClientV2) -> JWK:
        """Find or register the account, and return its key."""
        if not self._key_path.exists():
            replace_durably(self._key_path, new_key(), mode=0o600)
        account = self._network.key = JWKEC.load(self._key_path.read_bytes())
        binding = None
        try:
            if self._binding is not None or authority.external_account_required():
                # A binding is often valid only once, so an existing account must work without it.
                _find_account(authority)
                binding = self._bind(authority, account)
            authority.new_account(
                messages.NewRegistration.from_data(terms_of_service_agreed=True, external_account_binding=binding)
            )
        except errors.ConflictError as known:
            self._network.account = messages.RegistrationResource(uri=known.location, body=messages.Registration())
        except messages.Error as exc:
            if binding is None:
                raise
            raise HostError(
                f"cannot register with {_BINDING_SETTINGS}: {describe_error(exc)}",
                hint="get new credentials from the authority",
            ) from exc
        return account

    def _bind(self, authority: client.ClientV2, account: JWK) -> dict[str, Any]:
        if self._binding is None:
            raise HostError(
                f"the authority requires external account binding, but {_BINDING_SETTINGS} are not set",
                hint="get the credentials from the authority",
            )
        hmac_key = _read_binding_key(self._binding.key_file)
        return messages.ExternalAccountBinding.from_data(
            account.public_key(), self._binding.key_id, hmac_key, authority.directory
        )

    def _await_validation(
        self, authority: client.ClientV2, authorization: messages.AuthorizationResource, deadline: datetime.datetime
    ) -> None:
        """Poll an authorization. The library's own loop ignores `Retry-After`."""
        while True:
            self._pause(deadline)
            authorization, _ = authority.poll(authorization)
            if authorization.body.status == messages.STATUS_VALID:
                return
            if authorization.body.status != messages.STATUS_PENDING:
                raise errors.ValidationError([authorization])

    def _pause(self, deadline: datetime.datetime) -> None:
        """Wait as long as the latest response asked for, and at least a second."""
        pause_s = max(1.0, self.retry_after_s)
        if datetime.datetime.now() + datetime.timedelta(seconds=pause_s) > deadline:
            raise HostError(
                f"the authority will not complete the order within {ORDER_TIMEOUT_S:.0f} s",
                hint="the node retries automatically",
            )
        time.sleep(pause_s)


def parse_retry_after(header: str, *, now_s: float) -> float:
    """Return the delay in a `Retry-After` header (RFC 9110 section 10.2.3), or 0 if it is invalid.

    Args:
      now_s: seconds since the epoch.
    """
    text = header.strip()
    try:
        if text.isascii() and text.isdigit():
            return min(float(text), RETRY_AFTER_S_MAX)
        when = parsedate_to_datetime(text)
        delay_s = when.replace(tzinfo=when.tzinfo or datetime.UTC).timestamp() - now_s
    except (ValueError, OverflowError):
        return 0.0
    return min(max(delay_s, 0.0), RETRY_AFTER_S_MAX)


def new_key() -> bytes:
    """Generate a P-256 key as PEM."""
    form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    return ec.generate_private_key(ec.SECP256R1()).private_bytes(*form)


def describe_error(exc: Exception) -> str:
    """Return a short, printable description of a failure."""
    try:
        if isinstance(exc, errors.ValidationError):
            failed = (each.error for right in exc.failed_authzrs for each in right.body.challenges if each.error)
            text = "; ".join(str(error.detail) for error in failed)
        else:
            text = str(exc) or type(exc).__name__
    except Exception:  # noqa: BLE001 - the library formats the authority's values without checking their types
        text = ""
    return "".join(filter(str.isprintable, text))[:_COMPLAINT_LENGTH_MAX] or "the authority rejected the order"


def is_failed_challenge(exc: Exception) -> bool:
    """Return whether the authority tried a challenge and did not get the response."""
    return isinstance(exc, errors.ValidationError)


def _trusted_roots() -> Any:
    """Return the host's CA file, or True for the library's choice: the file in its variables, or else certifi's."""
    is_chosen = os.environ.get("REQUESTS_CA_BUNDLE") or os.environ.get("CURL_CA_BUNDLE")
    return True if is_chosen else ca_file() or True


def _find_account(authority: client.ClientV2) -> None:
    """Look the account up without creating it. The library reports an existing account as `ConflictError`."""
    try:
        authority.new_account(messages.NewRegistration.from_data(only_return_existing=True))
    except messages.Error as exc:
        if exc.code not in ("accountDoesNotExist", "externalAccountRequired"):
            raise


def _read_binding_key(path: Path) -> str:
    hint = "store the HMAC key from the authority, and nothing else, in a file that the node's user can read"
    try:
        text = read_user_text(path, size_max_bytes=_BINDING_KEY_SIZE_MAX_BYTES, hint=hint).strip()
    except UsageError as exc:
        # The path is not quoted, because an operator may have put the key itself into the setting.
        raise HostError(exc.message.replace(str(path), "node.ingress_acme_eab_key_file"), hint=hint) from None
    if _BINDING_KEY.fullmatch(text) is None or len(text.rstrip("=")) % 4 == 1:
        raise HostError("node.ingress_acme_eab_key_file does not contain a base64url key", hint=hint)
    return text.rstrip("=")


def _certificate_id(pem: bytes) -> str:
    """Return the identifier of RFC 9773 section 4.1: the issuer's key id and the serial number as a DER integer."""
    certificate = x509.load_pem_x509_certificate(pem)
    issuer = certificate.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value.key_identifier or b""
    serial = certificate.serial_number.to_bytes(certificate.serial_number.bit_length() // 8 + 1, "big", signed=True)
    return ".".join(base64.urlsafe_b64encode(part).decode().rstrip("=") for part in (issuer, serial))


def _order_deadline() -> datetime.datetime:
    return datetime.datetime.now() + datetime.timedelta(seconds=ORDER_TIMEOUT_S)


def _offered(authorization: messages.AuthorizationResource, kind: type[challenges.Challenge]) -> messages.ChallengeBody:
    challenge: messages.ChallengeBody
    for challenge in authorization.body.challenges:
        if isinstance(challenge.chall, kind):
            return challenge
    raise HostError(f"the authority does not offer the {kind.typ} challenge", hint="set another authority in node.ingress_acme")
