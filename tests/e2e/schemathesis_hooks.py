"""Loaded by schemathesis, which knows no CBOR: what it sends as such."""

import cbor2
import schemathesis


@schemathesis.serializer("application/cbor", "application/cose")
def as_cbor(_: object, value: object) -> bytes:
    return cbor2.dumps(value)
