"""The library modules that a node's libraries import, but that it uses rarely or never.

Formation's own modules are not deferred: after an upgrade, a running node would mix the code of two releases.
If a module here cannot be read later, only the operation that needs it fails, and the next one tries again.
"""

from __future__ import annotations

UNUSED_MODULES: dict[str, tuple[str, ...]] = {
    # Packages that import all their submodules, of which a node needs a few.
    "pyroute2": (),
    "libp2p.discovery.mdns": (),
    "libp2p.relay": (),
    "libp2p.relay.circuit_v2": (),
    "libp2p.security": (),
    "libp2p.security.tls": (),
    "libp2p.transport.websocket": (),
    # py-libp2p's other transports, multiplexers, discovery methods, certificates, stores and metrics.
    "libp2p.discovery.mdns.mdns": ("MDNSDiscovery", "create_mdns_discovery"),
    "libp2p.discovery.upnp.upnp": ("UpnpManager",),
    "libp2p.host.routed_host": ("RoutedHost",),
    "libp2p.peer.persistent": tuple(
        f"create_{mode}{store}_peerstore"
        for mode in ("sync", "async")
        for store in ("", "_sqlite", "_memory", "_leveldb", "_rocksdb")
    ),
    "libp2p.rcmgr.prometheus_exporter": ("PrometheusExporter", "create_prometheus_exporter"),
    "libp2p.relay.circuit_v2.nat": ("is_private_ip",),
    "libp2p.security.pnet.psk_conn": ("PskConn",),
    "libp2p.security.secio.transport": (),
    "libp2p.security.tls.autotls.acme": ("ACMEClient", "compute_b36_peer_id"),
    "libp2p.security.tls.autotls.broker": ("BrokerClient",),
    "libp2p.transport.quic.config": ("QUICTransportConfig",),
    "libp2p.transport.quic.stream": ("QUICStream",),
    "libp2p.transport.quic.transport": ("QUICTransport",),
    "libp2p.transport.quic.utils": ("is_quic_multiaddr",),
    "libp2p.transport.websocket.transport": ("WebsocketTransport",),
    # Other concurrency models and ways to configure logging.
    "asyncio": ("coroutines:iscoroutinefunction",),
    "structlog.threadlocal": (),
    "logging.config": ("dictConfig", "fileConfig"),
    # Run when the node serves TLS.
    "cryptography.x509": ("Certificate", "CertificateBuilder"),
    # libp2p needs only the IP addresses of this package.
    "netaddr": ("ip:IPAddress",),
    # Run for a host name that is not ASCII.
    "idna": (),
    # Starlette's debugging page.
    "html": (),
    # Run when a peer has such a key. Nodes have Ed25519 keys.
    "libp2p.crypto.rsa": (
        "RSAPrivateKey",
        "RSAPrivateKey.from_bytes",
        "RSAPublicKey",
        "RSAPublicKey.from_bytes",
        "create_new_key_pair",
    ),
    "libp2p.crypto.secp256k1": (
        "Secp256k1PrivateKey",
        "Secp256k1PrivateKey.from_bytes",
        "Secp256k1PublicKey",
        "Secp256k1PublicKey.from_bytes",
    ),
    # Run at the first connection of a node that has a network key.
    "Crypto.Cipher.Salsa20": (),
    # Run when a peer is dialled by a DNS name.
    "multiaddr.resolvers": ("DNSResolver",),
    # Run when a Cloud Hypervisor guest is started.
    "httpx": (),
    # Imported with httpx, which a node uses only for HTTP/1.1.
    "httpcore._async.http2": ("AsyncHTTP2Connection",),
    "httpcore._sync.http2": ("HTTP2Connection",),
    # Run when the metrics are read.
    "prometheus_client": ("Counter",),
    # Run when a client of the API asks for HTTP/2 or a WebSocket.
    "h2": (),
    "h2.events": (),
    "hypercorn.protocol.h2": ("H2Protocol",),
    "hypercorn.protocol.ws_stream": ("WSStream",),
    # Run when a traceback is logged to a terminal.
    "rich": (),
    "rich.console": ("Console",),
    "rich.pretty": (),
    "rich.traceback": ("Traceback",),
}
