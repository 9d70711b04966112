"""Writes the files that an HAProxy process starts with. No I/O.

| port | routed by | to |
|---|---|---|
| HTTP | each request's host | a slot |
| HTTPS | the TLS server name (SNI) | guests that terminate TLS; otherwise as HTTP, if there is a certificate |
| an account's TCP port | the port | a slot |

Passing TLS through needs a TCP frontend before the one that decrypts. That costs a second connection, so it exists only once a
hostname needs it. The syntax is that of HAProxy 2.6.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from formation.core.linux.private_ranges import LAN_NETWORKS, PRIVATE_NETWORKS
from formation.net.ingress.control import Listening
from formation.net.ingress.haproxy.plan import (
    HOME,
    HTTP,
    OUTSIDE,
    PRIVATE,
    TCP,
    Certificate,
    Wanted,
    assign_slots,
    resolve_maps,
    secure_lines,
)
from formation.net.ingress.haproxy.statistics import INTERNAL_FRONTEND, Statistics

CONFIG_FILE, CERTIFICATE_LIST, INTERNAL_SOCKET = "haproxy.cfg", "certificates.list", "decrypt.sock"
CONTROL_FD, INTERNAL_FD, FIRST_LISTENER_FD = 3, 4, 6
"""The descriptors that HAProxy inherits, apart from `HOME`. The certificates follow the listeners."""
# Comparable to common servers. Cookies account for most of it.
HEAD_SIZE_MAX_BYTES = 32 * 1024
# Holds a head with HAProxy's index and our headers, or one runtime command.
BUFFER_SIZE_BYTES = 36 * 1024
BACKLOG = 4_096
CHALLENGE_PREFIX = "/.well-known/acme-challenge/"
PROBE_PATH, PROBE_TEXT = f"{CHALLENGE_PREFIX}formation", "formation-ingress"
"""Answered for every served hostname, so that a node can test the path that a certificate authority takes."""
VISIT_VARIABLE = "proc.visited"
# An HTTP/2 upload sends one window per round trip. This one exceeds Linux's largest send buffer, so TCP sets the pace. Data
# that the guest has not read waits in the socket, so the window costs no memory, but delays the connection's other requests.
_UPLOAD_WINDOW_BYTES = 8 * 1024 * 1024
# From 3.1 HAProxy buffers a connection's window itself, and no request delays another. Only waiting data takes memory.
_UPLOAD_BUFFER_BYTES = 4 * 1024 * 1024
# The trusted proxies that a request may pass in a row. HAProxy has no loops.
PROXY_HOP_COUNT_MAX = 4
_NEARBY = " ".join(("127.0.0.0/8", *PRIVATE_NETWORKS, "::1", "fc00::/7", "fe80::/10"))
# The mesh's addresses are in these ranges too.
_LAN = " ".join(("127.0.0.0/8", *LAN_NETWORKS, "::1", "fc00::/7", "fe80::/10"))
_FROM_LAN = f"{{ src {_LAN} }}"
# For HAProxy's own use, probes of failed servers, and further requests of HTTP/2 clients.
_FILE_RESERVE = 256
_ERRORS = {
    400: "Bad Request: malformed request",
    403: "Forbidden: this hostname is private, and answers only on its LAN and mesh",
    404: "Not Found: nothing is published under this name",
    405: "Method Not Allowed: unsupported method or request target",
    408: "Request Timeout: the request did not arrive in time",
    421: "Misdirected Request: the Host header does not match the TLS server name",
    422: "Unprocessable Content: unsupported Transfer-Encoding",
    429: "Too Many Requests: too many requests from this address are in progress",
    501: "Not Implemented: unsupported request",
    502: "Bad Gateway: the backend sent no valid response",
    503: "Service Unavailable: no backend is available for this hostname",
    504: "Gateway Timeout: the backend timed out",
}
_OTHER_ERRORS = {417: "Expectation Failed: unsupported Expect header", 431: "Request Header Fields Too Large"}
# Many servers treat `_` in a header's name as `-`.
_DROPPED = "forwarded|x[-_]forwarded[-_][^:]+|x[-_]real[-_]ip|proxy[-_][^:]+|keep[-_]alive|http2[-_]settings"
_DROPPED += "|transfer_encoding|content_length"
# HAProxy 2.6 would forward these: a NUL byte, and a length that a guest might read as octal or as negative.
_AMBIGUOUS = r"\x00|(^|\n)content-length: (0[0-9]|[0-9]{19})"
# After an upgrade to HTTP/2 or TLS, a guest would read further requests that no rule has seen. Newer versions of HAProxy
# remove `h2c` from a response before the rules run, so a switch must also name its protocol.
_NESTED_HTTP = "h2c|(^|[ ,])(h2|http|tls)|[^a-z0-9._+/, -]"
_HOST = "[a-zA-Z0-9][a-zA-Z0-9.-]*(:[0-9]{1,5})?"


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """Limits on visitors and guests."""

    connection_count: int = 8_192
    per_source_count: int = 256
    """A source may be a household, an office or another proxy. Browsers open six connections per hostname."""
    request_per_source_count: int = 512
    """HTTP/2 requests in flight. Each needs its own connection to a guest, and a client connection carries up to 100."""
    trusted_proxies: tuple[str, ...] = ()
    """The networks whose `X-Forwarded-For` and `-Proto` are believed. Their visitors are limited in place of them."""
    keep_alive_count: int = 512
    """With more visitors, connections to guests close after each response. nginx accepts 768 by default."""
    head_s: int = 10
    """Enough even for a poor mobile connection."""
    idle_s: int = 60
    """Between requests. Browsers keep idle connections about this long."""
    stall_s: int = 120
    """The timeout for a client that stops sending or reading a body."""
    connect_s: int = 3
    """Also for the probes of a failed server, whose lost packets the kernel would repeat ever more rarely."""
    response_s: int = 300
    """Reports and long polls take minutes. Before 2.9, HAProxy applies this to silence within a response too."""
    stream_idle_s: int = 3_600
    orphan_s: int = 300
    """How long HAProxy accepts connections after its node has exited. Covers a restart or an upgrade."""
    orphan_stream_s: int = 3_600
    """How long its connections may last after that."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Layout:
    """What only a new process can change."""

    listeners: tuple[Listening, ...]
    slots: tuple[str, ...]
    passes_tls: bool
    thread_count: int
    file_count: int
    """The limit on open descriptors."""


def port_frontend(index: int) -> str:
    """Return the name of the frontend for the TCP listener with this index in `Layout.listeners`."""
    return f"port{index}"


def certificate_line(name: str, certificate: Certificate) -> str:
    """Return a certificate's line in the list."""
    return " ".join((name, *certificate.hosts))


def error_response(status: int) -> str:
    """Return a complete HTTP/1.1 response for an error."""
    body = f"{status} {_ERRORS[status]}\n"
    return (
        f"HTTP/1.1 {body.partition(':')[0]}\r\nContent-Type: text/plain; charset=utf-8\r\nContent-Length: {len(body)}\r\n"
        f"Connection: close\r\n\r\n{body}"
    )


def render(layout: Layout, limits: Limits, wanted: Wanted, certificates: Mapping[str, Certificate]) -> dict[str, str]:
    """Return the files by name. They hold the current routes, because the process accepts connections from its start."""
    assigned = assign_slots(wanted, layout.slots, Statistics())
    servers = {slot: wanted.pools[pool_id].servers for pool_id, slot in assigned.items()}
    # A connection needs a descriptor for the client and one for the guest.
    capacity = max(4, (layout.file_count - _FILE_RESERVE - 2 * len(layout.listeners) - len(certificates)) // 2)
    capacity = min(capacity, 4 * limits.connection_count)
    # Stay below HAProxy's own limit, at which it would leave new connections waiting instead of closing them.
    client_count = min(limits.connection_count, capacity // (2 if layout.passes_tls else 1) - 1)
    sections = [_global(layout, limits, capacity), _frontends(layout, limits, client_count), _fixed_backends(layout)]
    for slot in layout.slots:
        sections.append(_http_slot(slot, limits) if slot.startswith(HTTP) else f"backend {slot} from {TCP}\n")
        sections += [f"  server {name} {arguments}\n" for name, arguments in servers.get(slot, {}).items()]
    maps = resolve_maps(wanted, assigned) | {"secure": secure_lines(wanted, certificates.values())}
    return {
        CONFIG_FILE: "".join(sections),
        CERTIFICATE_LIST: "".join(f"{certificate_line(*each)}\n" for each in certificates.items()),
        **{f"{name}.map": "".join(f"{line}\n" for line in lines) for name, lines in maps.items()},
        "trusted.list": "".join(f"{network}\n" for network in limits.trusted_proxies),
        **{f"{status}.http": error_response(status) for status in _ERRORS},
    }


def _global(layout: Layout, limits: Limits, capacity: int) -> str:
    errors = "".join(f"  errorfile {status} {HOME}/{status}.http\n" for status in _ERRORS)
    common = f"""\
  maxconn {capacity}
  backlog {BACKLOG}
  balance leastconn
  retries 2
  option redispatch 1
  option srvtcpka
  srvtcpka-idle 10s
  srvtcpka-intvl 3s
  srvtcpka-cnt 5
  timeout connect {limits.connect_s}s
  timeout check {limits.connect_s}s
  timeout tunnel {limits.stream_idle_s}s
"""
    return f"""\
global
  nbthread {layout.thread_count}
  maxconn {capacity}
  no strict-limits
  stats socket fd@{CONTROL_FD} level admin
  stats timeout 1m
  grace {limits.orphan_s}s
  hard-stop-after {limits.orphan_stream_s}s
  max-spread-checks 0
  tune.bufsize {BUFFER_SIZE_BYTES}
  tune.maxrewrite 1024
  tune.http.maxhdr 128
.if version_atleast(3.1)
  tune.h2.fe.rxbuf {_UPLOAD_BUFFER_BYTES}
.elif version_atleast(2.8)
  tune.h2.fe.initial-window-size {_UPLOAD_WINDOW_BYTES}
.else
  tune.h2.initial-window-size {_UPLOAD_WINDOW_BYTES}
.endif
  ssl-default-bind-options ssl-min-ver TLSv1.2
  ssl-load-extra-files none
  httpclient.ssl.verify none
defaults {TCP}
  mode tcp
{common}\
  timeout client {limits.stream_idle_s}s
  timeout server {limits.stream_idle_s}s
defaults {HTTP}
  mode http
{common}\
  timeout client {limits.stall_s}s
  timeout server {limits.response_s}s
  timeout http-request {limits.head_s}s
  timeout http-keep-alive {limits.idle_s}s
  option idle-close-on-response
  option http-ignore-probes
  http-reuse never
  retry-on conn-failure empty-response
{errors}\
backend sources from {TCP}
  stick-table type ipv6 size {4 * limits.connection_count} expire 1s store conn_cur
backend requests from {TCP}
  stick-table type ipv6 size {4 * limits.connection_count} expire 1s store conn_cur
backend total from {TCP}
  stick-table type integer size 1 store conn_cur
"""


def _frontends(layout: Layout, limits: Limits, client_count: int) -> str:
    admit = f"""\
  tcp-request connection track-sc0 src,ipmask(32,64) table sources unless {{ src -f {HOME}/trusted.list }}
  tcp-request connection track-sc1 int(0) table total
  tcp-request connection reject if {{ sc0_conn_cur gt {limits.per_source_count} }} || {{ sc1_conn_cur gt {client_count} }}
"""
    tls = f" ssl crt-list {HOME}/{CERTIFICATE_LIST} strict-sni alpn h2,http/1.1"

    def binds(kind: str, options: str = "") -> str:
        found = enumerate(layout.listeners, FIRST_LISTENER_FD)
        return "".join(f"  bind fd@{fd}{options}\n" for fd, listener in found if listener[0] == kind)

    text = ""
    if binds("http"):
        rules = _http_rules("http", limits, redirects=bool(binds("https")))
        text += f"frontend http from {HTTP}\n{binds('http')}{admit}{rules}"
    if binds("https") and not layout.passes_tls:
        text += f"frontend https from {HTTP}\n{binds('https', tls)}{admit}{_http_rules('https', limits)}"
    elif binds("https"):
        text += f"""\
frontend https from {TCP}
{binds("https")}{admit}\
  tcp-request inspect-delay {limits.head_s}s
  tcp-request content reject unless {{ req.ssl_hello_type 1 }}
{_choose_slot("req.ssl_sni,lower,rtrim(.)", "tls")}\
  use_backend %[var(txn.slot)] if {{ var(txn.slot) -m found }}
  default_backend to_{INTERNAL_FRONTEND}
backend to_{INTERNAL_FRONTEND} from {TCP}
  server local unix@{HOME}/{INTERNAL_SOCKET} send-proxy-v2
frontend {INTERNAL_FRONTEND} from {HTTP}
  bind fd@{INTERNAL_FD} accept-proxy{tls}
{_http_rules("https", limits)}"""
    for index, (kind, _, _) in enumerate(layout.listeners):
        if kind == "tcp":
            text += f"frontend {port_frontend(index)} from {TCP}\n  bind fd@{FIRST_LISTENER_FD + index}\n{admit}"
            text += f"{_choose_slot('dst_port', 'port')}  use_backend %[var(txn.slot,closed)]\n"
    return text


def _choose_slot(key: str, map_name: str) -> str:
    """A lookup that finds nothing leaves the variable as it is."""
    rule, lookup = f"  tcp-request content set-var(txn.slot) {key}", f"map_str({HOME}/{map_name}.map)"
    return f"""\
{rule},{lookup}
{rule},concat({OUTSIDE}),{lookup} unless {_FROM_LAN}
{rule},concat({PRIVATE}),{lookup} if {_FROM_LAN} !{{ src -f {HOME}/trusted.list }}
"""


def _http_rules(scheme: str, limits: Limits, *, redirects: bool = False) -> str:
    def deny(status: int) -> str:
        if status in _ERRORS:
            return f"http-request deny deny_status {status}"
        return f'http-request deny status {status} content-type text/plain string "{status} {_OTHER_ERRORS[status]}\\n"'

    misdirected = f"  {deny(421)} unless {{ ssl_fc_sni,lower,strcmp(txn.host) eq 0 }}\n" if scheme == "https" else ""
    visit = f"  http-request set-var({VISIT_VARIABLE}) date unless challenge || {{ var(txn.client) -m ip {_NEARBY} }}\n"
    secure = f"{{ var(txn.host),map_str({HOME}/secure.map) -m found }}"
    # A proxy that does not name the visitor's scheme may have received HTTPS, and a redirect would then never end.
    redirect = (
        f"  use_backend redirect if {secure} !challenge !proxied || {secure} !challenge {{ var(txn.told) -m str http }}\n"
    )
    return f"""\
  acl upgrade req.fhdr(upgrade) -m found
  acl proxied src -f {HOME}/trusted.list
  acl challenge path_beg {CHALLENGE_PREFIX}
  acl grpc req.fhdr(content-type) -m reg -i '^application/grpc($|[+;])'
  acl crowded fe_conn gt {limits.keep_alive_count}
  acl relayed var(txn.host),map_str({HOME}/close.map) -m found
  {deny(400)} unless {{ req.fhdr(host) -m reg '^{_HOST}$' }}
  {deny(400)} if {{ req.hdrs -m reg '{_AMBIGUOUS}' }} || HTTP_1.0 {{ req.fhdr(transfer-encoding) -m found }}
  http-request set-var(txn.client) src
{_proxy_rules() if limits.trusted_proxies else ""}\
{visit if scheme == "http" else ""}\
  http-request track-sc2 var(txn.client),ipmask(32,64) table requests if {{ fc_http_major 2 }} || proxied
  {deny(429)} if {{ sc2_conn_cur gt {limits.request_per_source_count} }}
  {deny(405)} if METH_CONNECT || {{ url * }} !METH_OPTIONS
  {deny(417)} if {{ req.fhdr(expect) -m found }} !{{ req.fhdr(expect) -i 100-continue }}
  {deny(431)} if {{ req.hdrs,length gt {HEAD_SIZE_MAX_BYTES} }}
  http-request set-var(txn.host) req.fhdr(host),field(1,:),rtrim(.),lower
{misdirected}\
{_private_rules()}\
  http-request set-var-fmt(txn.challenge) %[var(txn.host)]%[path] if challenge
  http-request del-header '^({_DROPPED}|connection)$' -m reg
  http-request del-header upgrade if {{ req.fhdr(upgrade) -m reg -i '{_NESTED_HTTP}' }}
  http-request add-header connection upgrade if upgrade
  http-request add-header connection close if crowded !upgrade || relayed !upgrade
  http-request add-header x-forwarded-for %[var(txn.client)]
  http-request add-header x-forwarded-proto %[var(txn.told,{scheme})]
  http-response deny if {{ status 101 }} {{ res.fhdr(upgrade) -m reg -i '{_NESTED_HTTP}' }}
  http-response deny if {{ status 101 }} !{{ res.fhdr(upgrade) -m found }}
  use_backend probe if {{ path {PROBE_PATH} }} public || {{ path {PROBE_PATH} }} private
  use_backend challenge if {{ var(txn.challenge),map_str({HOME}/acme.map) -m found }}
  use_backend forbidden if private !inside
{redirect if redirects else ""}\
  use_backend %[var(txn.key),map_str({HOME}/grpc.map,unknown)] if {{ fc_http_major 2 }} grpc
  use_backend %[var(txn.key),map_str({HOME}/http.map,unknown)]
"""


def _private_rules() -> str:
    """Choose the key of a request's route. These rules must precede the removal of the forwarding headers.

    A proxy on the LAN may relay the internet. So its request is inside only if it is trusted, and names a single LAN address.
    """
    return f"""\
  acl public var(txn.host),map_str({HOME}/http.map) -m found
  acl private var(txn.host),concat({PRIVATE}),map_str({HOME}/http.map) -m found
  acl forwarded req.fhdr(x-forwarded-for) -m found
  acl forwarded req.fhdr(forwarded) -m found
  acl forwarded req.fhdr(x-real-ip) -m found
  acl inside var(txn.inside) -m found
  http-request set-var(txn.inside) bool(true) if private {_FROM_LAN} !proxied !forwarded
  http-request set-var(txn.inside) bool(true) if private {_FROM_LAN} proxied {{ req.hdr_cnt(x-forwarded-for) eq 1 }} \
{{ req.hdr_ip(x-forwarded-for) {_LAN} }}
  http-request set-var(txn.key) var(txn.host)
  http-request set-var(txn.key) var(txn.host),concat({PRIVATE}) if inside
"""


def _proxy_rules() -> str:
    """Take the visitor's scheme from a trusted proxy, and as its address the last in `X-Forwarded-For` that is not trusted."""
    text = "  http-request set-var(txn.told) req.hdr(x-forwarded-proto,-1),lower if proxied\n"
    text += "  http-request unset-var(txn.told) unless { var(txn.told) -m str http https }\n"
    for hop in range(1, PROXY_HOP_COUNT_MAX + 1):
        is_trusted = "proxied" if hop == 1 else f"{{ var(txn.hop{hop - 1}) -m ip -f {HOME}/trusted.list }}"
        text += f"  http-request set-var(txn.hop{hop}) req.hdr_ip(x-forwarded-for,-{hop}) if {is_trusted}\n"
        text += f"  http-request set-var(txn.client) var(txn.hop{hop})\n"
    return text


def _http_slot(slot: str, limits: Limits) -> str:
    return f"""\
backend {slot} from {HTTP}
  http-request disable-l7-retry unless METH_GET || METH_OPTIONS
  http-request set-timeout server {limits.stream_idle_s}s if {{ req.fhdr(accept) -m beg text/event-stream }} \
|| {{ req.fhdr(content-type) -m beg application/grpc }}
.if version_atleast(2.9)
  http-response set-timeout server {limits.stream_idle_s}s
.endif
"""


def _fixed_backends(layout: Layout) -> str:
    port = next((port for kind, _, port in layout.listeners if kind == "https"), 443)
    # If the visitor used another port than the listener's, a router or proxy forwards the ports, and HTTPS is on the usual one.
    own_port = f"""\
  http-request set-var(txn.port) int(80)
  http-request set-var(txn.port) req.fhdr(host),field(2,:) if {{ req.fhdr(host) -m sub : }}
  http-request redirect location https://%[var(txn.host)]:{port}%[pathq] code 308 \
if {{ dst_port,sub(txn.port) eq 0 }} !{{ src -f {HOME}/trusted.list }}
"""
    return f"""\
backend unknown from {HTTP}
  http-request deny deny_status 404
backend forbidden from {HTTP}
  http-request deny deny_status 403
backend unavailable from {HTTP}
  http-request deny deny_status 503
backend probe from {HTTP}
  http-request return status 200 content-type text/plain string "{PROBE_TEXT}" hdr cache-control no-store
backend redirect from {HTTP}
{own_port if port != 443 else ""}\
  http-request redirect location https://%[var(txn.host)]%[pathq] code 308
backend challenge from {HTTP}
  http-request return status 200 content-type text/plain lf-string %[var(txn.challenge),map_str({HOME}/acme.map)]
backend closed from {TCP}
  tcp-request content reject
"""
