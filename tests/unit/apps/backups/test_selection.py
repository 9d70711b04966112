"""Which of the backups at targets a restore chooses."""

import pytest
from msgspec.structs import replace

from formation.apps.backups.catalog import Catalog, Stored
from formation.apps.backups.partial import find_volume
from formation.apps.backups.selection import Selection, Wanted, point_questions
from formation.core.crypto.keys import KeyPair
from formation.core.errors import NotFoundError
from formation.core.units import MIB
from tests.unit.backup.archives import OWNER
from tests.unit.backup.real_target import RELEASE, record_of, saved_volume

HOUR_MS = 3_600_000


def backup(hour, mib=10, *, at="usb", fault="", number=None, is_old=False, volume_id="", **fields):
    """Return a record whose volume has this size, or that has no volume."""
    root = str(hour).encode().ljust(32)
    volumes = (
        []
        if mib is None
        else [saved_volume(root=root, volume_id=volume_id, size_bytes=mib * MIB, data_bytes=None if is_old else mib * MIB)]
    )
    name, data = record_of(volumes, taken_ms=int(hour * HOUR_MS), number=number or int(hour * HOUR_MS), **fields)
    return Stored(at, name, is_truncated=fault == "truncated"), data[::-1] if fault else data


def choose(*backups, here="attic", **wanted):
    records = dict(backups)
    catalog = Catalog(records, records.get, OWNER)
    return Selection(
        catalog, Wanted(**wanted), is_own=lambda found: found.backup.node_name == here, now_ms=1000 * HOUR_MS
    ).choose()


def outcome(*backups, **options):
    """Return the hour of the choice, and the weight of the most serious finding."""
    choice = choose(*backups, **options)
    return choice.found.until_ms / HOUR_MS, next(
        (kind for kind in ("objections", "questions", "notes") if getattr(choice, kind)), ""
    )


def test_a_machine_gets_its_own_backup_unless_it_names_another():
    backups = backup(1), backup(2, machine="cellar"), backup(3), backup(4, machine="cellar")
    assert (outcome(*backups), len(choose(*backups).rivals)) == ((3, "questions"), 1)
    assert outcome(*backups, machine="cellar") == outcome(*backups, until_ms=4 * HOUR_MS + 999) == (4, "notes")
    assert outcome(*backups, machine=backups[1][0].name.writer[:6]) == (4, "notes")
    with pytest.raises(NotFoundError, match="shed"):
        choose(*backups, machine="shed")


def test_the_backup_of_one_of_two_concurrent_writers_replaces_no_data():
    assert outcome(backup(1), backup(2), here="shed") == (2, "")
    successive = backup(1), backup(2, machine="cellar")
    for backups, is_refused in ((successive, False), ((*successive, backup(3)), True)):
        choice = choose(*backups, here="shed")
        assert outcome(*backups, here="shed") == (len(backups), "questions")
        assert (choice.rivals, bool(choice.losses), bool(choice.contest)) == (choice.questions, is_refused, is_refused)


def test_the_empty_app_of_a_new_machine_does_not_hide_the_old_data():
    assert "far smaller" in choose(backup(1), backup(2, 0, machine="shed"), here="shed").questions[0]


def test_a_spare_that_has_rehearsed_a_restore_casts_no_doubt_on_a_young_machines_own_backup():
    own = backup(1, 0, volume_id="vol-a"), backup(1.01, 0, volume_id="vol-a")
    choice = choose(*own, backup(1.02, machine="cellar", volume_id="vol-b"))
    assert (choice.found.backup.node_name, choice.losses, bool(choice.rivals)) == ("attic", [], True)


@pytest.mark.parametrize("mib", [None, 1])
def test_a_loss_is_found_behind_later_backups_and_at_other_targets(mib):
    backups = backup(1), backup(2, at="nas"), *(backup(hour, mib) for hour in range(3, 9))
    choice = choose(*backups)
    assert len(choice.objections + choice.questions) == 1
    assert "--at 1970-01-01T02:00:00Z" in (choice.objections[0].hint if mib is None else choice.questions[0])
    assert outcome(*backups, until_ms=8 * HOUR_MS + 999) == (8, "questions")
    assert outcome(*backups, until_ms=2 * HOUR_MS + 999) == (2, "")
    assert outcome(*backups, backup(9)) == (9, "")
    assert outcome(*backups, volumes=["other"]) == (8, "")
    assert outcome(*backups, backup(900, mib)) == (900, "objections" if mib is None else "notes")


def test_an_uncertain_loss_is_only_a_question():
    assert outcome(backup(1, 0, volume_id="a"), backup(2, 0, volume_id="b"), backup(3, 0, volume_id="b")) == (3, "questions")
    (question,) = point_questions(saved_volume(taken_ms=4000), {1000: MIB, 2000: MIB, 3000: 1, 5000: MIB}, {})
    assert "--at 1970-01-01T00:00:02Z" in question
    assert outcome(backup(1, is_old=True), backup(2, 1, is_old=True)) == (2, "questions")
    assert outcome(backup(1), backup(2, None, release=replace(RELEASE, services=()))) == (2, "questions")


def test_an_unreadable_record_is_never_passed_over_silently():
    assert outcome(backup(1), backup(2, fault="truncated")) == (1, "questions")
    assert outcome(backup(1), backup(2, fault="truncated"), until_ms=2 * HOUR_MS + 999) == (1, "objections")
    assert outcome(backup(1), backup(2, fault="damaged")) == (1, "objections")
    assert outcome(backup(1), backup(2, at="nas"), backup(2.001, fault="damaged")) == (2, "questions")
    assert outcome(backup(1, fault="damaged"), backup(2)) == (2, "")
    assert outcome(backup(1), backup(2, owner=KeyPair(bytes(32)))) == (1, "questions")


def test_only_a_backup_of_the_same_run_is_a_substitute():
    assert [each.source for each in choose(backup(2, at="nas"), backup(2.001)).substitutes] == ["nas"]
    assert not choose(backup(2, at="nas"), backup(2), backup(2.001)).substitutes
    assert not choose(backup(2, at="nas", machine="cellar"), backup(2)).substitutes
    choice = choose(backup(1, at="nas"), backup(2))
    assert (choice.substitutes, choice.earlier.source) == ([], "nas")


def test_a_wrong_clock_does_not_change_the_last_backup():
    assert outcome(backup(5, number=1), backup(2, number=2)) == (2, "")
    assert outcome(backup(5000, at="nas"), backup(2))[0] == 2


@pytest.mark.parametrize("name", ["data", "shop-data", "shop_data"])
def test_a_volume_is_found_by_each_of_its_names(name):
    assert find_volume(choose(backup(1)).found.backup, name).name == "shop-data"


def test_two_lost_volumes_with_one_origin_are_two_losses():
    names = ("shop--data-aaaaaa", "shop--data-bbbbbb")
    records = {}
    for hour, kept in enumerate((names, names[:1], ()), start=1):
        name, data = record_of([saved_volume(name=each) for each in kept], taken_ms=hour * HOUR_MS, number=hour)
        records[Stored("usb", name)] = data
    catalog = Catalog(records, records.get, OWNER, app_origins=dict.fromkeys(names, "./data"))
    choice = Selection(catalog, Wanted(), is_own=lambda _: True, now_ms=1000 * HOUR_MS).choose()
    assert sum("lacks volume ./data" in each for each in (*choice.questions, *choice.notes)) == 2


@pytest.mark.parametrize(("cut_off", "hour"), [((), 3), ((3,), 2), ((2,), 3), ((2, 3), 3)])
def test_a_machine_that_is_cut_off_gives_way_only_to_another_of_the_cluster(cut_off, hour):
    records = dict([backup(2, at="usb"), backup(3, at="nas", machine="cellar")])
    choice = Selection(
        Catalog(records, records.get, OWNER),
        Wanted(),
        is_own=lambda _: True,
        is_cut_off=lambda found: found.until_ms / HOUR_MS in cut_off,
        now_ms=1000 * HOUR_MS,
    ).choose()
    assert (choice.found.until_ms / HOUR_MS, choice.is_own, bool(choice.rivals)) == (hour, True, hour == 2)
