import pytest

from formation.compose.own_names import OwnNames, ending_in_clones
from formation.core.model.workload.clone import clone_volume_name

DATA, NAMED, FOLDER = "roun--templat-xly7bj", "shop-postgres-hvn26x", "folder-" + "1bcad0" * 4
CLONED = clone_volume_name("twin", NAMED)
ORIGINS = {DATA: "./templates", NAMED: "postgres_data", FOLDER: "/mnt/photos", ending_in_clones(CLONED): "postgres_data"}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("shop--vm has only a part of its data", "shop's VM has only a part of its data"),
        ("app VM my-shop--vm: on n1", "app VM of my-shop: on n1"),
        (f"volume {DATA} of shop--vm is full.", "volume ./templates of shop's VM is full."),
        (f"Its data stays in {DATA}, {NAMED}.", "Its data stays in the volume of ./templates, postgres_data."),
        (DATA, "./templates"),
        (f"cannot fill volume {CLONED}", "cannot fill volume postgres_data"),
        (f"share {FOLDER} is not mounted", "/mnt/photos is not mounted"),
        (f"cannot share {FOLDER}: denied", "cannot share /mnt/photos: denied"),
        (f"it no longer offers the shared directory folder-{'0' * 24}", "it no longer offers a host folder"),
        ("shop--drill-db is down, in shop--drill--vm", "the clone of shop-db is down, in the clone of shop"),
        ("The clone shop--rehearsal is removed", "The clone of shop is removed"),
        (
            "shop--vm is down; run formation vm start shop--vm, and shop--vm boots",
            "shop's VM is down; run formation vm start shop--vm, and shop's VM boots",
        ),
    ],
)
def test_generated_names_are_replaced_once(text, expected):
    names = OwnNames(lambda: ORIGINS)
    assert names.reword(text) == expected
    assert names.reword(expected) == expected


@pytest.mark.parametrize(
    "text",
    [
        f"send them with: formation vm volume grow shop--vm {DATA} auto",
        f"formation volume remove {DATA} && formation down -p shop--drill",
        f"add --volume {DATA}, or --service=shop--vm",
        "Hint: if you mean that, run it for shop--vm",
        f"write `volume: {DATA}`",
        f"cannot open /var/lib/formation/vms/volume-{DATA}.raw or {DATA}.raw",
        "a VM named 'shop--vm' already exists",
        "shop-worker waits for volume shop-data",
    ],
)
def test_what_someone_may_copy_stays(text):
    assert OwnNames(lambda: ORIGINS).reword(text) == text


def test_a_typed_name_stays():
    names = OwnNames(lambda: ORIGINS)
    names.keep(["shop--vm", DATA])
    assert names.reword(f"shop--vm lacks volume {DATA} and {NAMED}") == f"shop--vm lacks volume {DATA} and postgres_data"


def test_the_origins_are_read_once_and_only_if_needed():
    reads = []
    names = OwnNames(lambda: reads.append(1) or ORIGINS)
    names.add({NAMED: "renamed"})
    assert (names.reword(f"shop--vm has {NAMED}"), reads) == ("shop's VM has renamed", [])
    assert (names.reword(f"shop-worker, shop-runner: {NAMED}"), reads) == ("shop-worker, shop-runner: renamed", [1])
