from __future__ import annotations

from formation.core.crypto.keys import KeyPair
from formation.core.ids import NodeId
from formation.p2p.kad.routing_table import (
    FAILURE_COUNT_MAX,
    GROUP_BUCKET_COUNT_MAX,
    GROUP_TABLE_COUNT_MAX,
    STALE_AFTER_S,
    RoutingTable,
    as_peer_entry,
    group_of_address,
    is_counted,
)
from formation.p2p.kad.wire import K, position_of_node

OWN = KeyPair(b"o" * 32).node_id
IDS = [KeyPair(index.to_bytes(32, "big")).node_id for index in range(1, 800)]


def place(node_id: NodeId) -> int:
    found = position_of_node(node_id)
    assert found is not None
    return found


TABLE = RoutingTable(OWN)
FAR = [node_id for node_id in IDS if TABLE.bucket_of(place(node_id)) == 0]
NEAR = [node_id for node_id in IDS if TABLE.bucket_of(place(node_id)) == 1]


def public(n: int) -> str:
    return f"/ip4/9.{n // 250}.{n % 250}.1/tcp/1"


def lan(n: int) -> str:
    return f"/ip4/192.168.1.{n % 250 + 1}/tcp/1"


def filled(address_of: object = public, count: int = K) -> RoutingTable:
    table = RoutingTable(OWN)
    for n, node_id in enumerate(FAR[:count]):
        address = public(n) if address_of is public else lan(n)
        assert table.add(node_id, (address,), seen_at=address, now_s=float(n))[0]
    return table


def test_closest_peers_are_sorted_by_xor_distance() -> None:
    """Adding a peer again updates its entry."""
    table = filled()
    table.add(NEAR[0], (), seen_at="", now_s=1)
    table.add(NEAR[0], (lan(1),), seen_at="", now_s=2)
    closest = table.closest(place(OWN), count_max=5)
    assert closest[0].node_id == NEAR[0]
    assert closest[0].addresses == (lan(1),)
    assert as_peer_entry(closest[0]).addresses == (lan(1),)
    assert [c.place ^ place(OWN) for c in closest] == sorted(c.place ^ place(OWN) for c in closest)
    assert len(table) == K + 1
    assert NEAR[0] in table


def test_a_full_bucket_keeps_its_live_peers() -> None:
    """The least recently seen peer is replaced only after it fails."""
    table = filled()
    table.add(FAR[0], (), seen_at="", now_s=100)
    has_place, doubtful = table.add(FAR[K], (), seen_at=public(K), now_s=101)
    assert not has_place
    assert doubtful is not None
    assert doubtful.node_id == FAR[1]
    for _ in range(FAILURE_COUNT_MAX - 1):
        assert not table.failed(FAR[1])
    table.add(FAR[2], (), seen_at="", now_s=102)
    assert table.failed(FAR[1])
    assert not table.failed(FAR[1])
    assert table.add(FAR[K], (), seen_at=public(K), now_s=103) == (True, None)


def test_entries_are_limited_per_public_subnet() -> None:
    """The limits apply per bucket and per table. A LAN is exempt."""
    table = RoutingTable(OWN)
    for node_id in IDS:
        table.add(node_id, (public(1),), seen_at="/ip4/9.9.9.9/tcp/5", now_s=0)
    per_bucket = [table.bucket_of(c.place) for c in table.contacts()]
    assert max(per_bucket.count(b) for b in per_bucket) == GROUP_BUCKET_COUNT_MAX
    assert len(table) <= GROUP_TABLE_COUNT_MAX
    assert len(filled(lan)) == K


def test_a_peer_from_another_subnet_evicts_the_newest_of_the_largest_subnet() -> None:
    """A peer that is alone in its subnet is never evicted."""
    table = filled(lan)
    assert table.add(FAR[K], (), seen_at=public(1), now_s=50) == (True, None)
    assert FAR[K - 1] not in table
    full = filled()
    assert not full.add(FAR[K], (), seen_at=lan(1), now_s=50)[0]


def test_pinned_peers_evict_only_unpinned_ones() -> None:
    table = filled()
    for node_id in FAR[K : 2 * K]:
        assert table.add(node_id, (), seen_at="/ip4/9.9.9.9/tcp/1", now_s=1, is_pinned=True)[0]
    assert {c.node_id for c in table.contacts()} == set(FAR[K : 2 * K])
    assert table.add(FAR[2 * K], (), seen_at="", now_s=2, is_pinned=True) == (False, None)


def test_our_own_id_and_invalid_ids_are_not_added() -> None:
    """A table whose own id is invalid stays empty."""
    table = RoutingTable(OWN)
    assert table.add(OWN, (), seen_at="", now_s=0) == (False, None)
    assert table.add(NodeId("a"), (), seen_at="", now_s=0) == (False, None)
    odd = RoutingTable(NodeId("a"))
    assert odd.add(IDS[0], (), seen_at="", now_s=0) == (False, None)
    odd.touch(1, now_s=0)
    table.remove(IDS[0])
    assert not table.failed(IDS[0])


def test_buckets_go_stale_without_lookups() -> None:
    """An empty bucket is never stale."""
    table = filled(count=2)
    table.add(NEAR[0], (), seen_at="", now_s=0)
    assert table.stale_buckets(now_s=STALE_AFTER_S - 1) == ()
    assert table.stale_buckets(now_s=STALE_AFTER_S) == (0, 1)
    table.touch(place(FAR[0]), now_s=STALE_AFTER_S)
    assert table.stale_buckets(now_s=STALE_AFTER_S) == (1,)
    table.remove(NEAR[0])
    assert table.stale_buckets(now_s=STALE_AFTER_S) == ()


def test_only_public_address_groups_are_limited() -> None:
    assert group_of_address("/ip4/9.9.9.9/tcp/1") == group_of_address("/ip4/9.9.9.200/tcp/2")
    assert is_counted(group_of_address("/dns4/a.example.org/tcp/1"))
    for address in ("/ip4/10.0.0.1/tcp/1", "/memory/a", "", "/ip4/9.9.9.9/udp/1"):
        assert not is_counted(group_of_address(address))
