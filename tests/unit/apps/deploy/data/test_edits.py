"""No edit of a Compose file makes a service start without data that it had, unless `up` asks first."""

import random
import shutil
from itertools import product

import pytest

from formation.apps.deploy.data import losses
from formation.compose.load.model import ComposeError
from formation.compose.mapping.storage.bind_kinds import BindKinds
from formation.core.app import volume_paths
from tests.runner.tiers import sweep
from tests.unit.apps.deploy.data.project import Project

PATHS = ("data", "data/app", "data/app/cache", "data/db", "config")
TARGETS = ("/a", "/a/app", "/a/x", "/b", "/c")
SPELLINGS = ("./{}", "./{}/", "./other/../{}", "${{PWD}}/{}", "${{HERE:-.}}/{}")
SUBDIRECTORIES = ("", "/x", "/app", "/app/x", "/db", "/cache", "/app/cache", "/cache/x", "/db/x", "/app/cache/x", "/x/x")
EDIT_COUNT = 14
SEED_COUNT = 6


class Editor:
    """Edits a project at random. `mounts` has each service's source and access, by target."""

    def __init__(self, directory, seed, *, sources):
        self.rng, self.sources, self.mounts = random.Random(seed), sources, {"one": {}}
        self.project, self.numbers = Project(directory / "project"), iter(range(1000))
        self.project.extension = {"vm": "own" if seed % 2 else "shared"}
        self.add_mount()

    def service(self):
        return self.rng.choice(sorted(self.mounts))

    def add_mount(self):
        self.mounts[self.service()][self.rng.choice(TARGETS)] = (self.rng.choice(self.sources), self.rng.random() < 0.25)

    def add_service(self):
        self.mounts.setdefault(self.rng.choice(("one", "two", "three")), {})
        self.add_mount()

    def remove_service(self):
        if len(self.mounts) > 1:
            del self.mounts[self.service()]

    def change_mount(self):
        if mounts := self.mounts[self.service()]:
            source, is_read_only = mounts.pop(target := self.rng.choice(sorted(mounts)))
            mounts |= self.rng.choice(
                ({}, {target: (source, not is_read_only)}, {self.rng.choice(TARGETS): (source, is_read_only)})
            )

    def change_local_files(self):
        path = self.project.directory / self.rng.choice(PATHS)
        if path.exists() and self.rng.random() < 0.5:
            shutil.rmtree(path)
        else:
            path.mkdir(parents=True, exist_ok=True)
            (path / "local").touch()

    def move_project(self):
        self.project.directory = self.project.directory.rename(self.project.directory.with_name(f"moved{next(self.numbers)}"))

    def choose_kind(self):
        if mounts := self.mounts[service := self.service()]:
            action = {self.rng.choice(sorted(mounts)): self.rng.choice(("data", "separate", "host", "copy", "volume", "skip"))}
            self.project.settings[service] = self.rng.choice(({}, {"x-formation": {"mounts": action}}))

    def upgrade_nodes(self):
        self.project.world.older_nodes = ()

    def edit(self, kinds):
        self.rng.choice(kinds)()

        def text(target, source, is_read_only):
            spelt = self.rng.choice(SPELLINGS).format(source) if source in PATHS else source
            return f"{spelt}:{target}{':ro' * is_read_only}" if source else target

        self.project.services = {name: [text(at, *each) for at, each in own.items()] for name, own in self.mounts.items()}

    def writable_paths(self, service):
        for target, subdirectory in product(self.mounts[service], ("", "/x")):
            if not self.mount_at(service, target + subdirectory)[1][1]:
                yield f"{target}{subdirectory}/file{next(self.numbers)}"

    def mount_at(self, service, path):
        covering = [each for each in self.mounts[service].items() if f"{path}/".startswith(f"{each[0]}/")]
        return max(covering, key=lambda each: len(each[0]), default=None)

    def in_docker(self, service, path):
        """Return the host's path for a guest's."""
        found = self.mount_at(service, path)
        return found and found[1][0] + path.removeprefix(found[0])


def visible(project, service, names):
    """Return the files that a service finds anywhere."""
    places = product(TARGETS, SUBDIRECTORIES, names)
    return {name for target, subdirectory, name in places if project.sees(service, f"{target}{subdirectory}/{name}")}


def run_any_edits(directory, seed):
    """Return how often a service has lost data, each time after a question."""
    editor, had, loss_count = Editor(directory, seed, sources=(*PATHS, "v", "w", "")), {}, 0
    project = editor.project
    project.world.older_nodes = ("old",) if seed % 3 == 0 else ()
    kinds = [editor.add_mount, editor.add_service, editor.change_mount] * 2
    kinds += [editor.remove_service, editor.change_local_files, editor.move_project, editor.choose_kind, editor.upgrade_nodes]
    for _ in range(EDIT_COUNT):
        editor.edit(kinds)
        try:
            questions = project.up()
        except ComposeError:
            project.settings = {}
            continue
        for service in editor.mounts:
            has = visible(project, service, had.get(service, ()))
            if lost := had.get(service, set()) - has:
                assert any(f"service {service} " in each for each in questions), (seed, service, lost, project.services)
                loss_count += 1
            had[service] = has | {
                path.rpartition("/")[2] for path in editor.writable_paths(service) if project.write(service, path)
            }
        if editor.rng.random() < 0.15:
            project.down()
    return loss_count


@pytest.mark.parametrize("first", sweep(range(0, 300, SEED_COUNT)))
def test_a_service_loses_data_only_after_a_question(tmp_path_factory, first):
    assert sum(run_any_edits(tmp_path_factory.mktemp("edits"), seed) for seed in range(first, first + SEED_COUNT)) > 0


def run_bind_edits(directory, seed):
    editor, on_host, had = Editor(directory, seed, sources=PATHS), set(), {}
    project = editor.project
    kinds = [editor.add_mount, editor.add_service, editor.change_mount] * 2
    kinds += [editor.remove_service, editor.change_local_files, editor.move_project]
    for _ in range(EDIT_COUNT // 2):
        editor.edit(kinds)
        questions = project.up()
        for service, mounts in editor.mounts.items():
            for target, subdirectory, file in product(mounts, SUBDIRECTORIES, on_host):
                path = f"{target}{subdirectory}/{file.rpartition('/')[2]}"
                assert project.sees(service, path) == (editor.in_docker(service, path) == file), (seed, path, project.services)
            places = {path: editor.in_docker(service, path) for path in map("".join, product(TARGETS, SUBDIRECTORIES))}
            if all(place in (None, places[path]) for path, place in had.get(service, places).items()) and service in had:
                assert not [each for each in questions if f"service {service} " in each], (seed, project.services)
            had[service] = places
        for service in editor.mounts:
            on_host |= {
                editor.in_docker(service, path) for path in editor.writable_paths(service) if project.write(service, path)
            }
        if editor.rng.random() < 0.2:
            project.down(volumes=True)


@pytest.mark.parametrize("first", sweep(range(0, 300, SEED_COUNT)))
def test_bind_mounts_show_the_files_that_docker_shows_without_needless_questions(tmp_path_factory, first):
    for seed in range(first, first + SEED_COUNT):
        run_bind_edits(tmp_path_factory.mktemp("edits"), seed)


def test_the_checks_notice_a_missing_question_and_a_missing_nested_volume(tmp_path_factory, monkeypatch):
    monkeypatch.setattr(losses, "_lost", lambda *_: ())
    monkeypatch.setattr(BindKinds, "roots_in", lambda *_: ())
    for run in (run_any_edits, run_bind_edits):
        with pytest.raises(AssertionError):
            [run(tmp_path_factory.mktemp("edits"), seed) for seed in range(40)]


def test_a_volume_can_take_the_place_of_a_host_folder(tmp_path):
    project = Project(tmp_path / "project", one=["v:/kept", "./media:/media"])
    (project.directory / "media").mkdir()
    project.settings = {"one": {"x-formation": {"mounts": {"/media": "host"}}}}
    project.up()
    assert project.write("one", "/kept/file")
    project.services, project.settings = {"one": ["v:/kept", "w:/media"]}, {}
    assert len(project.up()) == 1
    assert not project.spec("one").shares
    assert set(volume_paths(project.spec("one")).values()) == {"/kept", "/media"}
    assert project.sees("one", "/kept/file")
