import pytest

from formation.core.model.workload.clone import clone_volume_name
from formation.core.own_names import (
    clone_title,
    ending_in_clones,
    former_vm_title,
    own_name,
    own_volume,
    own_volumes,
    vm_title,
    with_noun,
    with_own_names,
)

DATA, NAMED, FOLDER = "roun--templat-xly7bj", "shop-postgres-hvn26x", "folder-" + "1bcad0" * 4
CLONED = clone_volume_name("twin", NAMED)
ORIGINS = {DATA: "./templates", NAMED: "postgres_data", "shop-data": "data", ending_in_clones(CLONED): "postgres_data"}


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("my-shop--vm", "my-shop's VM"),
        ("shop--drill", "the clone of shop"),
        ("shop--rehearsal--vm", "the clone of shop"),
        ("shop--drill-db", "the clone of shop-db"),
        ("shop--drills", "shop--drills"),
        ("shop-db", "shop-db"),
        ("", ""),
    ],
)
def test_a_vm_or_an_app_has_the_owners_name(name, expected):
    assert own_name(name) == expected


def test_a_title_has_its_noun_once():
    assert (vm_title("web"), vm_title("shop--vm")) == ("VM web", "shop's VM")
    assert (clone_title("twin"), clone_title("shop--drill")) == ("the clone twin", "the clone of shop")


@pytest.mark.parametrize(
    ("name", "expected"),
    [(DATA, "./templates"), (CLONED, "postgres_data"), ("shop-data", "shop-data"), ("shop-worker", "shop-worker")],
)
def test_only_a_generated_volume_has_its_origin(name, expected):
    assert own_volume(name, ORIGINS) == expected


def test_a_path_in_a_list_is_marked_as_a_volume():
    assert own_volumes([DATA, NAMED], ORIGINS) == "the volume of ./templates, postgres_data"


def finished(text):
    return with_own_names(text, vms=["shop--vm"], volumes={DATA: "./templates"}, folders={FOLDER: "/mnt/photos"})


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (f"volume {DATA} of shop--vm is full.", "volume ./templates of shop's VM is full."),
        (f"disk {DATA} is missing on n1", "disk ./templates is missing on n1"),
        (f"cannot share {FOLDER}: denied", "cannot share /mnt/photos: denied"),
        (f"it no longer offers the shared directory {FOLDER}", "it no longer offers /mnt/photos"),
        ("shop--vm is down; run formation vm start shop--vm", "shop's VM is down; run formation vm start shop--vm"),
    ],
)
def test_a_finished_text_gets_the_given_names_once(text, expected):
    assert finished(text) == expected
    assert finished(expected) == expected


@pytest.mark.parametrize(
    "text",
    [
        f"send them with: formation vm volume grow shop--vm {DATA} auto",
        f"formation volume remove {DATA} && formation down -p shop--drill",
        f"cannot open /var/lib/formation/vms/volume-{DATA}.raw or {DATA}.raw",
        f"blog--vm waits for volume {NAMED}",
    ],
)
def test_commands_paths_and_other_names_stay_in_a_finished_text(text):
    assert finished(text) == text


def test_a_noun_comes_only_before_a_chosen_name():
    assert (with_noun("job", "shop-sync"), with_noun("job", "shop--drill-sync")) == (
        "the job shop-sync",
        "the clone of shop-sync",
    )
    assert former_vm_title("web", "deleted") == "the deleted VM web"
    assert former_vm_title("shop--vm", "deleted") == "shop's VM (deleted)"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("web is not the app VM shop--vm", "web is not the app VM of shop"),
        ("the account has no app VM shop--vm", "the account has no app VM of shop"),
        ("the VM shop--vm publishes it", "shop's VM publishes it"),
        ("cannot remove the clone shop--drill", "cannot remove the clone of shop"),
        ("the VM web has ended", "the VM web has ended"),
    ],
)
def test_a_finished_text_gets_no_second_noun(text, expected):
    assert with_own_names(text, vms=["web", "shop--vm", "shop--drill"], volumes={}, folders={}) == expected


@pytest.mark.parametrize(
    "text",
    [
        f"add --volume {DATA}, or --service=shop--vm",
        f"cannot open /.formation-shares/{FOLDER}/a",
        "a VM named 'shop--vm' already exists",
        "my-shop--vm lacks volume shop--vm-xly7bj",
    ],
)
def test_options_quotes_and_longer_names_stay_in_a_finished_text(text):
    assert finished(text) == text
