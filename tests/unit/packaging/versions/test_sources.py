"""Reading wheels, lock files and clones, and copying packages."""

from __future__ import annotations

import base64
import hashlib
import io
import os
import random
import subprocess
import sys
import zipfile
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from formation.core.errors import FormationError, HostError, UsageError
from formation.packaging.versions import git
from formation.packaging.versions.builder import Builder
from formation.packaging.versions.environment import has_intact_packages, make_environment, read_pins, site_packages
from formation.packaging.versions.programs import run
from formation.packaging.versions.wheel import LOCK_MEMBER, Wheel

FILES = {"formation/cli/main.py": "", LOCK_MEMBER: "", "formation-1.2.3.dist-info/METADATA": "Version: 1.2.3\n"}
LOCK = """\
# A comment.
Top_Level==1 \\
    --hash=sha256:00
below==2
optional==3
unused==4
elsewhere==5 ; sys_platform == 'win32'
"""


def wheel_bytes(files: dict[str, str]) -> bytes:
    with zipfile.ZipFile(data := io.BytesIO(), "w", zipfile.ZIP_DEFLATED) as archive:
        for name, text in files.items():
            archive.writestr(name, text)
    return data.getvalue()


def read(directory: Path, data: bytes) -> Wheel:
    (directory / "x.whl").write_bytes(data)
    return Wheel.read(directory / "x.whl")


def test_the_digest_follows_the_code_alone(tmp_path: Path) -> None:
    changes = ({}, {"formation-1.2.3.dist-info/RECORD": "x"}, {"formation/cli/main.py": "x"})
    first, same, other = (read(tmp_path, wheel_bytes(FILES | each)).identity for each in changes)
    assert first == same != other


@pytest.mark.parametrize(
    ("data", "text"),
    [
        (b"<html>", "is damaged"),
        (wheel_bytes(FILES)[:-30], "is damaged"),
        (wheel_bytes({"other/__init__.py": ""}), "not a wheel of Formation"),
        (wheel_bytes(FILES | {"formation-1.2.3.dist-info/METADATA": "Version: 1.2.3/../x\n"}), "not a wheel of Formation"),
        (wheel_bytes({name: text for name, text in FILES.items() if name != LOCK_MEMBER}), "does not pin"),
    ],
    ids=range(5),
)
def test_a_bad_wheel_is_explained(tmp_path: Path, data: bytes, text: str) -> None:
    with pytest.raises(UsageError, match=text):
        read(tmp_path, data)


def test_a_changed_byte_is_noticed_or_harmless(tmp_path: Path) -> None:
    data, rng = wheel_bytes(FILES), random.Random(1)
    good, rejected_count = read(tmp_path, data).identity, 0
    for index in range(len(data)):
        try:
            assert read(tmp_path, data[:index] + rng.randbytes(1) + data[index + 1 :]).identity == good
        except UsageError:
            rejected_count += 1
    assert rejected_count > len(data) // 3


@given(st.lists(st.sampled_from([*LOCK.split(" "), "\n", "[", "(", "'", "extra", "<", "@"])).map(" ".join) | st.text())
def test_any_lock_file_is_read_or_rejected(text: str) -> None:
    with suppress(UsageError):
        assert all(pin.text for pin in read_pins(text).values())


@pytest.mark.parametrize(
    ("source", "tag", "text"),
    [
        ("missing", None, "does not exist"),
        (".", None, "is not a clone"),
        ("https://example.invalid/x.git", None, "which version"),
        ("http://127.0.0.1:1/x.git", "v1", "transport 'http' not allowed"),
        (".", "--output=x", "cannot read --output=x"),
    ],
)
def test_a_bad_source_is_explained(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str, tag: str, text: str) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(FormationError, match=text):
        Builder(tmp_path, ()).wheel_of(source, tag)


def add_package(prefix: Path, name: str, version: int, *requirements: str) -> None:
    metadata = "".join((f"Name: {name}\nVersion: {version}\n", *(f"Requires-Dist: {each}\n" for each in requirements)))
    info, record = f"{name}-{version}.dist-info", ""
    (site_packages(prefix) / info).mkdir(parents=True)
    for path, text in ((f"{name}.py", "pass\n"), (f"{info}/METADATA", metadata)):
        (site_packages(prefix) / path).write_text(text)
        record += f"{path},sha256={base64.urlsafe_b64encode(hashlib.sha256(text.encode()).digest()).decode().rstrip('=')},\n"
    (site_packages(prefix) / info / "RECORD").write_text(f"{record}{info}/RECORD,,\n../../../bin/{name},sha256=0,\n")


@pytest.fixture
def donor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    add_package(tmp_path / "donor", "top_level", 1, "below[more]", "unused; extra == 'tests'", "elsewhere")
    add_package(tmp_path / "donor", "below", 2, "optional; extra == 'more'", "top-level")
    add_package(tmp_path / "donor", "optional", 3)
    add_package(tmp_path / "donor", "unused", 4)
    return tmp_path / "donor"


def test_the_needed_packages_are_copied_also_from_a_copy(donor: Path, tmp_path: Path) -> None:
    make_environment(tmp_path / "first", ["top-level"], lock=LOCK, donors=[tmp_path / "missing", donor])
    make_environment(tmp_path / "second", ["top-level"], lock=LOCK, donors=[tmp_path / "first"])
    assert sorted(path.stem for path in site_packages(tmp_path / "second").glob("*.py")) == ["below", "optional", "top_level"]


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["changed", "missing", "version"])
def test_a_package_that_differs_is_left_to_pip(donor: Path, tmp_path: Path, fault: str) -> None:
    file = site_packages(donor) / "below.py"
    {"changed": lambda: file.write_text("x"), "missing": file.unlink, "version": str}[fault]()
    with pytest.raises(HostError, match="cannot install below"):
        make_environment(tmp_path / "new", ["below"], lock="below==2.1" if fault == "version" else LOCK, donors=[donor])


def test_a_damaged_copy_is_noticed(donor: Path, tmp_path: Path) -> None:
    wheel, packages = read(tmp_path, wheel_bytes(FILES)), site_packages(donor)
    assert not wheel.is_unpacked_in(packages)
    wheel.unpack(packages)
    assert (wheel.is_unpacked_in(packages), has_intact_packages(donor)) == (True, True)
    (packages / "formation/cli/main.py").write_text("(")
    (packages / "below.py").unlink()
    assert (wheel.is_unpacked_in(packages), has_intact_packages(donor)) == (False, False)


@pytest.mark.slow
@pytest.mark.parametrize("settings", ["user = yes", "target = {0}/a\nprefix = {0}/b\nroot = {0}/c"], ids=["user", "paths"])
def test_pip_takes_the_source_from_its_settings_but_not_the_destination(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, settings: str
) -> None:
    info = {"METADATA": "Metadata-Version: 2.1\nName: tiny\nVersion: 1\n", "WHEEL": "Wheel-Version: 1.0\n", "RECORD": ""}
    data = wheel_bytes({"tiny.py": ""} | {f"tiny-1.dist-info/{name}": text for name, text in info.items()})
    (tmp_path / "tiny-1-py3-none-any.whl").write_bytes(data)
    (tmp_path / "pip.conf").write_text(f"[install]\n{settings.format(tmp_path)}\n")
    for name, value in (("CONFIG_FILE", tmp_path / "pip.conf"), ("NO_INDEX", 1), ("FIND_LINKS", tmp_path)):
        monkeypatch.setenv(f"PIP_{name}", str(value))
    make_environment(tmp_path / "new", ["tiny"], lock=f"tiny==1 --hash=sha256:{hashlib.sha256(data).hexdigest()}", donors=[])
    assert (site_packages(tmp_path / "new") / "tiny.py").exists()


@pytest.mark.parametrize(
    ("script", "hint"), [("open('/dev/full', 'wb', 0).write(b'x')", "free some space"), ("1 / 0", "broken")]
)
def test_a_full_disk_is_not_blamed_on_the_version(script: str, hint: str) -> None:
    with pytest.raises(HostError) as caught:
        run(sys.executable, "-c", script, what="cannot build", hint="broken")
    assert hint in caught.value.hint


def test_a_clone_gives_its_code_without_the_users_files(tmp_path: Path) -> None:
    tracked, new = ["examples/compose.yaml", "formation/__init__.py"], ["formation/né w.py"]
    strays = ["examples/.env", "examples/data/db", "formation/.env", "formation/a.py.orig", "formation/#a.py#"]
    for name in (*tracked, *new, *strays, "formation/deleted.py"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    (tmp_path / "formation/dangling.py").symlink_to("missing")
    assert git.source_files(tmp_path) is None
    subprocess.run(("git", "init", "--quiet", tmp_path), check=True)
    subprocess.run(("git", "add", *tracked, "formation/deleted.py"), cwd=tmp_path, check=True)
    (tmp_path / "formation/deleted.py").unlink()
    assert git.source_files(tmp_path) == tracked + new


def test_the_commit_of_a_running_node_is_found(tmp_path: Path) -> None:
    def commit(version: str, at_s: int) -> str:
        (tmp_path / "formation/__init__.py").write_text(f'__version__ = "{version}"\n# {at_s}\n')
        script = "git add . && git -c user.name=Test -c user.email=test@localhost commit -qm next && git rev-parse HEAD"
        env = os.environ | {"GIT_COMMITTER_DATE": f"@{at_s} +0000"}
        return subprocess.check_output(("sh", "-c", script), cwd=tmp_path, env=env, text=True).strip()

    (tmp_path / "formation").mkdir()
    subprocess.run(("git", "init", "--quiet", tmp_path), check=True)
    first, second, third, _ = (commit(*each) for each in (("1.0.0", 100), ("1.0.0", 200), ("2.0.0", 300), ("2.0.0", 400)))
    cases = (("1.0.0", 150), ("1.0.0", 50), ("2.0.0", 350), ("2.0.0", 450), ("0.1.0", 150))
    assert [git.earlier_commit(tmp_path, version, at_s=at_s) for version, at_s in cases] == [first, second, third, None, None]


@pytest.mark.slow
def test_a_wheel_has_only_the_tracked_examples(tmp_path: Path) -> None:
    project = '[project]\nname = "formation"\nversion = "1.2.3"\n[tool.hatch.build.force-include]\nexamples = "formation/x"\n'
    tracked = {"pyproject.toml": project, "requirements.lock": "", "examples/compose.yaml": ""}
    for name, text in (
        tracked | dict.fromkeys(("formation/__init__.py", "formation/cli/main.py", "examples/.env"), "")
    ).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    subprocess.run(("git", "init", "--quiet", tmp_path), check=True)
    subprocess.run(("git", "add", *tracked), cwd=tmp_path, check=True)
    with zipfile.ZipFile(Builder(tmp_path, (Path(sys.prefix),)).wheel_of(str(tmp_path), None).path) as archive:
        assert [name for name in archive.namelist() if name.startswith("formation/x/")] == ["formation/x/compose.yaml"]
