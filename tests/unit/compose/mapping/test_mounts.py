"""Each mount keeps its data, or the file is refused."""

from __future__ import annotations

from pathlib import Path

import pytest

from formation.compose.history import History
from formation.core.share import ShareSpec
from tests.unit.compose.mapping.apps import errors, load, one, text_of, web


def write(path: Path, content: str = "x") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(content)
    return path


def test_named_external_and_anonymous_volumes(tmp_path: Path) -> None:
    rest = "volumes: {a: {x-formation: {size: 9GiB}}, b: {name: old}, c: {external: true, name: blog_data}, unused: {}}"
    app = load(tmp_path, one('volumes: ["a:/a/", "b:/b:ro", "c:/c", /d], x-formation: {volume_size: 2g}', rest))
    assert [(v.name, v.size_gib, v.is_external) for v in app.volumes[:3]] == [
        ("shop-a", 9, False),
        ("old", 2, False),
        ("blog-data", 2, True),
    ]
    fields = app.services[0].fields
    assert [(v.path, v.is_read_only) for v in fields["volumes"]] == [("/a", False), ("/b", True), ("/c", False), ("/d", False)]
    assert fields["named_volumes"] == tuple(volume.name for volume in app.volumes)
    assert (fields["failover_s"], app.warnings) == (0, ())


def kinds(service) -> list[tuple[str, str]]:
    return [(each.source, str(each.kind)) for each in service.bind_mounts]


def test_directory_keeps_its_volume_however_it_is_spelt_and_wherever_the_project_is(tmp_path: Path) -> None:
    absent = web(tmp_path, 'volumes: ["./data:/data"]')
    write(tmp_path / "moved/data/.gitkeep")
    found = [web(tmp_path / "moved", 'volumes: ["./x/../data/:/data"]')]
    write(tmp_path / "data/seed")
    (tmp_path / "link").symlink_to("data")
    found += [web(tmp_path, f'volumes: ["{each}:/data"]', D=".") for each in ("./link", "$D/data", tmp_path / "data")]
    assert {each.fields["volumes"] for each in found} == {absent.fields["volumes"]}
    assert [each.fields["guest"].bound[0].is_awaited for each in (absent, *found)] == [False, True, True, True, True]
    assert not any(each.copied for each in found), "data never goes into an image"


def test_each_kind_is_chosen_by_place_and_access(tmp_path: Path) -> None:
    media, project = write(tmp_path / "media/film").parent, write(tmp_path / "project/site/index").parent.parent
    write(project / "app.conf")
    (project / "photos").symlink_to(media)
    mounts = ["./site:/a:ro", "./gone:/b:ro", "./app.conf:/c", "./data:/d", "../absent:/e", "./photos:/f:ro", "/absent/x:/g"]
    assert kinds(web(project, f"volumes: {mounts}")) == [
        ("./site", "configuration"),
        ("./gone", "configuration"),
        ("./app.conf", "data"),
        ("./data", "data"),
        ("../absent", "data"),
        (str(media), "host"),
        ("/absent/x", "data"),
    ]
    for path in ("/absent/x", "${PHOTOS:-/absent/x}"):
        assert "new, empty volume" in text_of(load(project, one(f'volumes: ["{path}:/x"]')).warnings)
    assert "absent.conf does not exist" in text_of(load(project, one('volumes: ["./absent.conf:/d.conf"]')).warnings)


def test_an_unset_variable_does_not_lead_to_the_hosts_files(tmp_path: Path) -> None:
    assert kinds(web(tmp_path, 'volumes: ["${DATA}/etc:/x"]')) == [("${DATA}/etc", "data")]


def test_mounts_overrides_the_kind(tmp_path: Path) -> None:
    media, project = write(tmp_path / "media/film").parent, write(tmp_path / "project/README").parent
    mapped = f'volumes: ["{media}:/media:ro"], x-formation: {{mounts: {{/media/: %s}}}}'
    assert web(project, mapped % "{share: films}").fields["shares"] == (ShareSpec(name="films", path="/media"),)
    assert web(project, mapped % "copy").copied[0].source == media
    assert web(project, mapped % "volume").copied == ()
    assert web(project, mapped % "{volume: films}").fields["named_volumes"] == ("films",)
    assert web(project, mapped % "skip").fields["named_volumes"] == ()
    assert kinds(web(project, mapped % "data")) == [(str(media), "data")]
    assert web(project, 'volumes: ["./in:/in"], x-formation: {mounts: {/in: host}}').folders[0].source == project / "in"
    assert web(project, 'volumes: ["./README:/r"], x-formation: {mounts: {/r: host}}').folders[0].is_file


def test_the_single_files_of_a_service_share_a_volume_unless_that_needs_a_file_server(tmp_path: Path) -> None:
    for name in ("a.conf", "b.conf"):
        write(tmp_path / name)
    keys = 'volumes: ["./a.conf:/a", "./b.conf:/b"]'
    app = load(tmp_path, one(keys))
    assert ([each.origin for each in app.volumes], app.warnings) == (["./a.conf, ./b.conf"], ())
    for text in (one(keys, f"  worker: {{image: app, {keys}}}"), one(f"{keys}, scale: 2")):
        app = load(tmp_path, text)
        assert (app.volumes, len(app.services[0].copied)) == ((), 2)
        assert "a.conf is copied" in text_of(app.warnings)


@pytest.mark.parametrize("source", ["v", "./data", "/usr/share/doc"])
def test_one_source_can_be_mounted_twice(tmp_path: Path, source: str) -> None:
    fields = web(tmp_path, f'volumes: ["{source}:/a:ro", "{source}:/b"]', "volumes: {v: {}}").fields
    (holder,) = (*fields.get("volumes", ()), *fields.get("shares", ()))
    paths = {each.path: each.is_read_only for each in (holder, *fields["guest"].bound) if "formation" not in each.path}
    assert paths == {"/a": True, "/b": False}


def test_a_mount_of_the_whole_project_leaves_a_database_on_its_own_disk(tmp_path: Path) -> None:
    write(tmp_path / "pg/PG_VERSION")
    app = load(tmp_path, one('volumes: [".:/src"]', '  db: {image: postgres, volumes: ["./pg:/var/lib/postgresql/data"]}'))
    assert len(app.services) == len(app.volumes) == 2
    assert "./pg is stored separately" in text_of(app.warnings)


def test_configuration_leaves_out_the_data_that_is_mounted_inside_it(tmp_path: Path) -> None:
    write(tmp_path / "site/uploads/photo")
    (copied,) = web(tmp_path, 'volumes: ["./site:/site:ro", "./site/uploads:/site/uploads"]').copied
    assert copied.excluded == ("uploads",)


def test_two_services_can_read_one_copy_or_use_one_share(tmp_path: Path) -> None:
    write(tmp_path / "src/index.php")
    keys = 'volumes: ["./src:/a:ro", "./absent:/c:ro", "v:/b"]'
    text = one(keys, f"  worker: {{image: app, {keys}}}\nvolumes: {{v: {{x-formation: {{share: files}}}}}}\n")
    assert all(each.container for each in load(tmp_path, text).services)
    assert "different nodes" not in text_of(load(tmp_path, text).warnings)
    text = text.replace("worker: {", "worker: {x-formation: {vm: own}, ")
    assert "different nodes" in text_of(load(tmp_path, text).warnings)
    app = load(tmp_path, text + "x-formation: {only_on: attic}")
    assert (app.volumes, {each.message.partition(": ")[2][:23] for each in app.warnings}) == ((), {"./absent does not exist"})


def beside_an_older_member(directory: Path, text: str, **environ: str):
    """Return the app with the mapping of version 0.2.0, which deployed apps keep too."""
    return load(directory, text, **environ).with_history(History(older_nodes=("old",)))


def test_a_plain_volume_stays_when_its_directory_gains_content_or_its_variable_changes(tmp_path: Path) -> None:
    def mapped(source: str, **environ: str):
        return beside_an_older_member(tmp_path, one(f'volumes: ["{source}:/x"]'), **environ).services[0]

    found = [mapped("${DATA}/etc", **env) for env in ({}, {"DATA": "/absent"}, {"DATA": "./here"})] + [mapped("$DATA/etc")]
    assert len({service.fields["volumes"] for service in found}) == 1
    assert not any(service.copied for service in found)
    absent = mapped("./data")
    write(tmp_path / "data/seed")
    filled = mapped("./x/../data/")
    assert absent.fields["volumes"] == filled.fields["volumes"]
    assert [(each.source, each.volume) for each in filled.copied] == [(tmp_path / "data", absent.fields["volumes"][0].name)]


def test_only_a_copied_file_with_data_gets_a_volume(tmp_path: Path) -> None:
    for name, content in (("empty", ""), ("store", "SQLite format 3\0"), ("app.conf", "a=1")):
        write(tmp_path / name, content)
    app = beside_an_older_member(tmp_path, one('volumes: ["./empty:/a", "./store:/b", "./app.conf:/c"]'))
    assert [bool(each.volume) for each in app.services[0].copied] == [True, True, False]
    assert "app.conf is copied" in text_of(app.warnings)


def test_each_reader_of_an_absent_path_has_its_own_plain_volume(tmp_path: Path) -> None:
    absent = 'volumes: ["./certs:/certs:ro", "./app.conf:/app.conf"]'
    assert len(beside_an_older_member(tmp_path, one(absent, f"  worker: {{image: app, {absent}}}")).volumes) == 4


def test_time_zone_replaces_the_mount_of_the_hosts(tmp_path: Path) -> None:
    keys = 'volumes: ["/etc/localtime:/etc/localtime:ro", "/etc/timezone:/etc/timezone:ro"]'
    service = web(tmp_path, keys, TZ="Asia/Tokyo")
    assert [(file.path, file.content[:4]) for file in service.private.files] == [
        ("/etc/localtime", b"TZif"),
        ("/etc/timezone", b"Asia"),
    ]
    assert (service.copied, service.fields["named_volumes"]) == ((), ())
    assert web(tmp_path, keys, TZ="UTC").private.files == ()


def test_socket_is_left_out_only_for_an_image_that_runs_without_it(tmp_path: Path) -> None:
    text = 'services: {web: {image: "%s", volumes: ["/run/dbus:/run/dbus"]}}'
    app = load(tmp_path, text % "homeassistant/home-assistant")
    assert "volumes" not in app.services[0].fields
    assert "runs without Bluetooth" in app.warnings[0].message
    assert "cannot be mounted" in str(errors(tmp_path, text % "app"))
