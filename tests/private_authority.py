"""A certificate authority as people make one by hand, and a server with a certificate from it."""

import datetime
import ssl
from contextlib import suppress
from functools import partial
from ipaddress import ip_address
from pathlib import Path

import trio
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat


def authoritys_certificate(path: Path) -> Path:
    """Write a certificate for 127.0.0.1 that names no node, its authority's, and its key. Neither passes strict validation."""
    key, authority_key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    name, issuer = (x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, text)]) for text in ("a server", path.stem))
    now = datetime.datetime.now(datetime.UTC)
    certificate = (
        x509.CertificateBuilder(issuer, name, key.public_key(), 2, now, now + datetime.timedelta(days=1))
        .add_extension(x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))]), critical=False)
        .sign(authority_key, hashes.SHA256())
    )
    authority = (
        x509.CertificateBuilder(issuer, issuer, authority_key.public_key(), 1, now, now + datetime.timedelta(days=1))
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .sign(authority_key, hashes.SHA256())
    )
    secret = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    path.write_bytes(certificate.public_bytes(Encoding.PEM) + authority.public_bytes(Encoding.PEM) + secret)
    return path


async def serve_tls(nursery, certificate, handler):
    """Start a server on loopback with the result of `authoritys_certificate`, and return its port."""

    async def serve(stream):
        with suppress(trio.BrokenResourceError):
            await handler(stream)

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate)
    (listener,) = await nursery.start(partial(trio.serve_ssl_over_tcp, serve, 0, context, host="127.0.0.1"))
    return listener.transport_listener.socket.getsockname()[1]


async def respond(status, body, stream):
    await stream.receive_some()
    await stream.send_all(b"HTTP/1.0 %d X\r\nContent-Length: %d\r\n\r\n%s" % (status, len(body), body))
