"""What the names of sets and points mean."""

import pytest

from formation.client.copies.history import Catalog
from formation.client.copies.lookup import check_point_name, pick_point, pick_set, time_text
from formation.core.errors import ConflictError, DeniedError, NotFoundError, UsageError

HOUR_MS = 3_600_000
NOW_MS = 1_800_000_000_000


def backups(set_id, *, owner="me", state="deleted", points=()):
    return {"set_id": set_id, "name": "db", "owner": owner, "state": state, "points": list(points), "deleted_ms": 1}


def point(number, hours_ago, *, name="", holders=("n1",)):
    taken_ms = NOW_MS - hours_ago * HOUR_MS + 500
    return {"number": number, "name": name, "taken_ms": taken_ms, "recorded_ms": taken_ms, "holders": holders}


def test_a_reused_name_never_means_the_deleted_vm():
    old, new, vms = backups("vm-aaaa1"), backups("vm-bbbb1"), [{"vm_id": "vm-bbbb1", "owner": "me", "spec": {"name": "db"}}]
    assert pick_set("db", sets=[old], vms=[], account="me") is old
    assert pick_set("db", sets=[old, new], vms=vms, account="me") is new
    assert pick_set("vm-aaaa", sets=[old, new], vms=vms, account="me") is old
    with pytest.raises(NotFoundError, match="no backups yet") as missing:
        pick_set("db", sets=[old], vms=vms, account="me")
    assert "vm-aaaa1 (deleted)" in missing.value.hint
    with pytest.raises(ConflictError) as ambiguous:
        pick_set("db", sets=[old, new], vms=[], account="me")
    assert "vm-aaaa1 (deleted), vm-bbbb1 (deleted)" in ambiguous.value.hint


def test_a_time_reaches_back_into_the_earlier_vms_of_a_name():
    old, older = backups("vm-old", points=[point(7, 5)]) | {"deleted_ms": 2}, backups("vm-older", points=[point(9, 30)])
    sets = [older, old, backups("vm-new", state="active", points=[point(1, 1)])]
    sets += [
        backups("vm-theirs", owner="them", points=[point(1, 3)]),
        backups("vm-web", points=[point(1, 3)]) | {"name": "web"},
    ]
    history = Catalog(sets=sets, vms=[], volumes=[], account="me").of_name("db")
    assert [history.pick(wanted, now_ms=NOW_MS)[0] for wanted in ("2h", "1d")] == [old, older]
    for wanted in ("2d", "7"):
        with pytest.raises(NotFoundError):
            history.pick(wanted, now_ms=NOW_MS)


def test_a_history_has_the_vms_that_had_the_volume_and_no_others():
    renamed = backups("vm-1") | {"name": "database", "former_volumes": {"vol-a": 1}}
    from_older_level = backups("vm-2") | {"volumes_added": {"data": 0}}
    others = [
        backups("vm-3"),
        from_older_level | {"set_id": "vm-4", "name": "web"},
        renamed | {"set_id": "vm-5", "owner": "them"},
    ]
    vm = {"vm_id": "vm-6", "owner": "me", "spec": {"name": "db", "named_volumes": ["data"]}}
    volume = {"volume_id": "vol-a", "vm_id": "vm-6"}
    catalog = Catalog(sets=[renamed, from_older_level, *others], vms=[vm], volumes=[volume], account="me")
    assert catalog.of_vm("db").sets == [renamed, from_older_level]
    assert (catalog.of_vm("vm-2").vm, catalog.of_vm("vm-3").vm) == (vm, None)


def test_a_name_never_means_another_accounts_set():
    mine, theirs = backups("vm-aaaa1"), backups("vm-bbbb1", owner="them")
    assert pick_set("db", sets=[theirs, mine], vms=[], account="me") is mine
    with pytest.raises(DeniedError):
        pick_set("db", sets=[theirs], vms=[], account="me")
    with pytest.raises(NotFoundError):
        pick_set("web", sets=[theirs], vms=[], account="me")


def test_a_point_is_found_by_number_name_or_time():
    found = backups("vm-a", points=[point(1, 50), point(2, 3, name="good"), point(5, 1), point(6, 0, holders=())])
    exact = time_text(found["points"][1]["taken_ms"])
    for wanted, number in ((None, 5), (6, 6), ("1", 1), ("good", 2), ("2h", 2), ("2d", 1), (exact, 2), ("2999-01-01", 5)):
        assert pick_point(found, wanted, now_ms=NOW_MS)["number"] == number
    for wanted in ("", "3", "bad", "3d", "999999d", "2026-13-45", "0001-01-01"):
        with pytest.raises(NotFoundError):
            pick_point(found, wanted, now_ms=NOW_MS)
    with pytest.raises(NotFoundError):
        pick_point(found, "2h", now_ms=NOW_MS, is_exact=True)


@pytest.mark.parametrize("name", ["", "12", "2h", "2026-01-31", "Upper"])
def test_a_name_cannot_be_mistaken_for_a_number_or_time(name):
    with pytest.raises(UsageError):
        check_point_name(name)
