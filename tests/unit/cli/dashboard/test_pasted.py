"""The files of an app that is deployed from the dashboard's form."""

import os
import struct
from itertools import count
from types import SimpleNamespace

import pytest

from formation.apps.deploy.data.renaming import origin_of
from formation.cli.dashboard import pasted, project_place
from formation.cli.dashboard.pasted import PastedProject, stored_compose, stored_variables
from formation.cli.dashboard.project_place import find_place, pasted_place
from formation.compose.definition import Location
from formation.compose.load.env_file import read_env_file
from formation.compose.load.model import Report
from formation.core.errors import ConflictError, FormationError, UsageError

WEB = "services:\n  web:\n    image: nginx:${TAG}\n    environment: {PASSWORD: '${PASSWORD:?}'}\n"


@pytest.fixture
def directory(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    PastedProject(pasted_place("shop"), WEB, "PASSWORD=hunter2\nTAG=1").save()
    return tmp_path / "formation-apps/shop"


def files_in(directory):
    return {path.name: path.read_text() for path in directory.iterdir()}


def test_new_variables_override_the_stored_ones_and_drop_none(directory):
    project = PastedProject(pasted_place("shop"), WEB, "TAG=2")
    with project.on_trial() as definition:
        assert definition.services[0].image == "nginx:2"
    project.save()
    assert files_in(directory) == {
        "compose.yaml": WEB,
        ".env": "PASSWORD=hunter2\nTAG=2\n",
        ".env.previous": "PASSWORD=hunter2\nTAG=1\n",
    }
    assert {path.stat().st_mode & 0o777 for path in directory.iterdir()} == {0o600}


def fail_to_deploy(project, meanwhile=lambda: None):
    def deploy():
        with project.deploying():
            meanwhile()
            raise FormationError("it did not become healthy")

    with pytest.raises(FormationError, match="healthy"):
        deploy()


def test_failed_edits_leave_the_working_files_in_place(directory):
    for variables in ("TAG=2", "TAG=3"):
        fail_to_deploy(PastedProject(pasted_place("shop"), WEB.replace("web", "site"), variables))
    files = files_in(directory)
    assert (files["compose.yaml"], files[".env"]) == (WEB, "PASSWORD=hunter2\nTAG=1\n")
    assert (files["compose.yaml.failed"], files[".env.failed"]) == (WEB.replace("web", "site"), "PASSWORD=hunter2\nTAG=3\n")


def test_each_version_outlasts_later_edits_up_to_the_limit(directory, monkeypatch):
    monkeypatch.setattr(project_place, "VERSION_COUNT_MAX", 3)
    for text in ("# one", "# two"):
        fail_to_deploy(PastedProject(pasted_place("shop"), text, ""))
    for text in ("# three", "# four", "# five"):
        PastedProject(pasted_place("shop"), text, "").save()
    assert {name.removeprefix("compose.yaml"): text for name, text in files_in(directory).items() if name != ".env"} == {
        "": "# five",
        ".previous": "# four",
        ".previous.1": "# three",
        ".previous.2": WEB,
        ".failed": "# two",
        ".failed.1": "# one",
    }


def test_a_failure_does_not_undo_a_later_edit(directory):
    fail_to_deploy(
        PastedProject(pasted_place("shop"), WEB, "TAG=2"),
        lambda: PastedProject(pasted_place("shop"), "# from another window", "").save(),
    )
    assert stored_compose(pasted_place("shop")) == "# from another window"


def test_a_plan_that_is_not_confirmed_changes_no_file(directory):
    before = files_in(directory)
    with PastedProject(pasted_place("shop"), WEB.replace("web", "site"), "PASSWORD=other").on_trial():
        pass
    with (
        pytest.raises(UsageError, match="Variables, line 2: "),
        PastedProject(pasted_place("shop"), WEB, "TAG=2\nBROKEN='").on_trial(),
    ):
        pass
    with pytest.raises(UsageError, match="Compose file, line 1: "), PastedProject(pasted_place("blog"), "[", "").on_trial():
        pass
    assert (files_in(directory), stored_compose(pasted_place("shop")), list(directory.parent.iterdir())) == (
        before,
        WEB,
        [directory],
    )


def crash_during_trial(compose, *, after_write_count):
    """End a process without any clean-up, and return whether it made that many writes."""
    if pid := os.fork():
        return os.waitpid(pid, 0)[1] != 0
    write, numbers = pasted.replace_durably, count(1)

    def write_and_crash(*arguments, **options):
        write(*arguments, **options)
        if next(numbers) == after_write_count:
            os._exit(1)

    try:
        pasted.replace_durably = write_and_crash
        with PastedProject(pasted_place("shop"), compose, "PASSWORD=unconfirmed").on_trial():
            pass
    finally:
        os._exit(0)


@pytest.mark.parametrize("second", range(1, 6))
@pytest.mark.parametrize("first", range(1, 6))
def test_crashes_during_plans_lose_no_file_and_keep_no_variable(directory, first, second):
    before = files_in(directory)
    for name, write_count in (("one", first), ("two", second)):
        assert crash_during_trial(WEB.replace("web", name).replace("\n", "\r\n"), after_write_count=write_count)
        assert stored_compose(pasted_place("shop")) == WEB
    project = PastedProject(pasted_place("shop"), WEB, "")
    with project.on_trial():
        pass
    project.save()
    assert (files_in(directory), list(directory.parent.iterdir())) == (before, [directory])


def test_an_edit_by_hand_outlives_a_crash_and_an_open_question(directory):
    file = directory / "compose.yaml"
    assert crash_during_trial(WEB.replace("web", "site"), after_write_count=3)
    file.write_text("# after the crash")
    project = PastedProject(pasted_place("shop"), WEB, "")
    with project.on_trial():
        pass
    assert file.read_text() == "# after the crash"
    file.write_text("# during the question")
    project.save()
    assert files_in(directory)["compose.yaml.previous"] == "# during the question"


def test_a_leftover_directory_gives_no_right_to_replace_an_app(directory, tmp_path):
    def deployed_from(source):
        return SimpleNamespace(name="shop", releases=[SimpleNamespace(origin=origin_of(source))])

    assert [bool(find_place(deployed_from(each), None)) for each in (directory, None, tmp_path / "shop")] == [True, True, False]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives files away")
def test_the_same_users_can_read_the_files_after_an_edit(directory):
    # The owner may write and user 1234 may read. The mode shows the mask as the group's permission.
    entries = ((1, 6, -1), (2, 4, 1234), (4, 0, -1), (16, 4, -1), (32, 0, -1))
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *each) for each in entries)
    os.setxattr(directory / "compose.yaml", "system.posix_acl_access", acl)
    os.chown(directory, 1000, 1000)
    (directory / ".env").unlink()
    PastedProject(pasted_place("shop"), WEB.replace("web", "site"), "TAG=2").save()
    assert os.getxattr(directory / "compose.yaml", "system.posix_acl_access") == acl
    assert (directory / ".env").stat().st_uid == 1000


def test_a_new_value_reaches_the_stored_variables_that_are_built_from_it(directory):
    stored = """HOST=old\nURL="http://${HOST}" # of $HOST\nTAG=1\nexport PASSWORD=${URL}/$TAG\nKEPT='$HOST'\n"""
    (directory / ".env").write_text(stored)
    project = PastedProject(pasted_place("shop"), WEB, "HOST=new")
    project.save()
    variables = read_env_file(directory / ".env", {}, Report(), named_at=Location(directory, 0), earlier={})
    assert [variables[name].value for name in ("PASSWORD", "KEPT")] == ["http://new/1", "$HOST"]


@pytest.mark.parametrize("name", ["compose.yaml", ".env"])
def test_a_deployment_is_refused_if_a_file_has_changed_during_its_question(directory, name):
    project = PastedProject(pasted_place("shop"), WEB.replace("web", "site"), "")
    (directory / name).write_text("# during the question")
    before = files_in(directory)
    with pytest.raises(ConflictError, match=f"{name} has changed"), project.deploying():
        pass
    assert files_in(directory) == before


def test_the_form_lists_changes_and_deletes_variables(directory):
    assert stored_variables(pasted_place("shop")) == ["PASSWORD", "TAG"]
    project = PastedProject(pasted_place("shop"), WEB, "NEW=1", {"PASSWORD": "pa$s"})
    project.save()
    assert (project.deleted_variables, files_in(directory)[".env"]) == (("TAG",), 'PASSWORD="pa\\$s"\nNEW=1\n')


@pytest.mark.parametrize(
    ("compose", "expected"),
    [
        ("services:\n\u00a0\u00a0web:\n    image: nginx\n", "line 2: this line has a non-breaking space"),
        ("services:\n  web:\n    image:\u00a0nginx\n", "line 3: this line has a non-breaking space"),
        ("services:\n  web:\n    image: nginx\n    ports:\n      - \u201c80:80\u201d\n", "line 5: this line has curly quotes"),
        ("docker run -d \\\n  -p 80:80 \\\n  nginx\n", "line 1: this is a `docker run` command"),
        ("```yaml\nservices: {}\n```\n", "line 1: this line is a Markdown code fence"),
    ],
)
def test_a_mistake_of_pasting_is_named(directory, compose, expected):
    with (
        pytest.raises(UsageError, match=f"Compose file, {expected}"),
        PastedProject(pasted_place("blog"), compose, "").on_trial(),
    ):
        pass


def test_typography_is_only_questioned_where_it_may_be_meant_as_syntax(directory):
    compose = f"{WEB}    # Say:\u00a0\u201chello\u201d\n    labels:\n      title: Bob\u2019s 5\u00a0km\n"
    project = PastedProject(pasted_place("shop"), compose, "TITLE='a: \u201cb\u201d'\nTAG=2\nPASSWORD=\u201csecret\u201d")
    with project.on_trial() as definition:
        warnings = [text for text in project.describe(definition.warnings) if "this line" in text]
    assert [text.partition(",  ")[0][:45] for text in warnings] == ["Variables, line 3: this line has curly quotes"]


@pytest.mark.parametrize("name", [".env", "stack.env"])
def test_a_missing_env_file_has_a_fix_that_the_form_allows(directory, name):
    compose = "services: {web: {image: nginx, env_file: NAME}}"
    with (
        pytest.raises(UsageError, match=r"enter its lines under Variables, and name \.env here"),
        PastedProject(pasted_place("photos"), compose.replace("NAME", name), "").on_trial(),
    ):
        pass
    with PastedProject(pasted_place("photos"), compose.replace("NAME", ".env"), "A=1").on_trial() as definition:
        assert definition.name == "photos"
