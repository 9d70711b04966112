"""Encodes the nftables rule that copies a visitor's address from its IP option to the packet's source.

In nft's syntax it is `ip saddr set @nh,192,32` or `snat ip to @nh,192,32`. The kernel has no types, but nft 1.1 refuses to
take raw bytes for an address.

Source: Linux, include/uapi/linux/netfilter/nf_tables.h.
"""

from __future__ import annotations

from formation.net.config.firewall import TABLE
from formation.net.config.visitor_rules import COPY_CHAIN
from formation.net.config.visitors import ADDRESS_OFFSET_BYTES
from formation.net.linux.netlink import attribute, nested

_INET, _IPV4 = 1, 2
_REGISTER, _NETWORK_HEADER = 1, 1
_SOURCE_OFFSET_BYTES, _CHECKSUM_OFFSET_BYTES, _ADDRESS_SIZE_BYTES = 12, 10, 4
_INET_CHECKSUM, _WITH_PSEUDO_HEADER, _SOURCE_NAT = 1, 1, 0
# The attributes of each expression, from number 1.
_ATTRIBUTES = {
    "payload": ("dreg", "base", "offset", "len", "sreg", "csum_type", "csum_offset", "csum_flags"),
    "nat": ("type", "family", "reg_addr_min"),
}


def copy_rule(*, uses_nat: bool) -> bytes:
    """Return the body of an NFT_MSG_NEWRULE."""
    address = {"base": _NETWORK_HEADER, "len": _ADDRESS_SIZE_BYTES}
    load = _expression("payload", dreg=_REGISTER, offset=ADDRESS_OFFSET_BYTES, **address)
    if uses_nat:
        store = _expression("nat", type=_SOURCE_NAT, family=_IPV4, reg_addr_min=_REGISTER)
    else:
        checksums = {"csum_type": _INET_CHECKSUM, "csum_offset": _CHECKSUM_OFFSET_BYTES, "csum_flags": _WITH_PSEUDO_HEADER}
        store = _expression("payload", sreg=_REGISTER, offset=_SOURCE_OFFSET_BYTES, **address, **checksums)
    # struct nfgenmsg, NFTA_RULE_TABLE, NFTA_RULE_CHAIN and NFTA_RULE_EXPRESSIONS.
    return bytes((_INET, 0, 0, 0)) + _text(1, TABLE) + _text(2, COPY_CHAIN) + nested(4, load + store)


def _expression(name: str, **values: int) -> bytes:
    data = b"".join(attribute(_ATTRIBUTES[name].index(key) + 1, value.to_bytes(4)) for key, value in values.items())
    # NFTA_LIST_ELEM with NFTA_EXPR_NAME and NFTA_EXPR_DATA.
    return nested(1, _text(1, name) + nested(2, data))


def _text(kind: int, text: str) -> bytes:
    return attribute(kind, text.encode() + b"\0")
