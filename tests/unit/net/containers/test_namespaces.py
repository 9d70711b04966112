from formation.core.model.workload.container import CONTAINER_COUNT_MAX
from formation.net.containers.namespaces import Membership, assign_namespaces
from formation.net.containers.router_plan import parse_listing
from tests.unit.net.containers.values import container

WEB, PROXY = container("a", "web"), container("b", "proxy", network_of="shop-web")


def test_the_largest_app_has_distinct_numbers_that_never_change() -> None:
    records = [container(str(index), f"s{index}") for index in range(CONTAINER_COUNT_MAX)]
    first = assign_namespaces(records, {})
    assert len(set(first.values())) == CONTAINER_COUNT_MAX
    assert assign_namespaces(records[::-2], first).items() < first.items()


def test_a_replaced_record_gets_its_address_back_once_that_is_free() -> None:
    first, new = assign_namespaces([WEB], {}), container("c", "web")
    assert assign_namespaces([new], first) == {new.vm_id: first[WEB.vm_id]}
    both = assign_namespaces([new], first, deleted=[WEB.vm_id])
    assert both[WEB.vm_id] == first[WEB.vm_id] != both[new.vm_id]


def test_a_shared_namespace_outlives_its_owner() -> None:
    alone = assign_namespaces([PROXY], assign_namespaces([PROXY, WEB], {WEB.vm_id: Membership(200, True)}))
    assert alone == {PROXY.vm_id: (200, False)}
    new = container("c", "web")
    assert assign_namespaces([PROXY, new], alone) == alone | {new.vm_id: (200, True)}


def test_a_container_that_stops_sharing_leaves_the_namespace() -> None:
    first = assign_namespaces([PROXY, WEB], {})
    after = assign_namespaces([container("b", "proxy"), WEB], first)
    assert after[WEB.vm_id] == first[WEB.vm_id] != after[PROXY.vm_id]


def test_a_cycle_gets_no_namespace() -> None:
    assert assign_namespaces([PROXY, container("a", "web", network_of="shop-proxy")], {}) == {}


def test_a_guest_cannot_name_an_address_outside_the_range() -> None:
    output = f"container 002 {WEB.vm_id} owner\ncontainer 130 {PROXY.vm_id} member\n\xff".encode()
    assert parse_listing(output) == (False, {PROXY.vm_id: (130, False)})
