"""Loading Compose files. The expected values are those of Docker Compose."""

from __future__ import annotations

import io
import random
import re
import sys
from pathlib import Path
from textwrap import dedent
from typing import Any

import pytest

from formation.compose.load.model import ComposeError, Project
from formation.compose.load.project import load_project, project_name

WEB = "services:\n  web:\n    image: nginx\n"


def write(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(dedent(text), encoding="utf-8")


def load(root: Path, files: dict[str, str], environ: dict[str, str] | None = None, **options: Any) -> Project:
    write(root, files)
    return load_project(options.pop("paths", ()), directory=options.pop("directory", root), environ=environ or {}, **options)


def web_file(keys: str) -> str:
    return WEB + "".join(f"    {line}\n" for line in keys.splitlines())


def web(root: Path, keys: str, environ: dict[str, str] | None = None, **files: str) -> dict[str, Any]:
    return load(root, {"compose.yaml": web_file(keys), **files}, environ).model.value_at("services", "web")


def errors(root: Path, files: dict[str, str], **options: Any) -> list[str]:
    with pytest.raises(ComposeError) as caught:
        load(root, files, **options)
    assert "hunter2" not in caught.value.message + caught.value.hint
    return [f"{each.location.path.name}:{each.location.line}: {each.message}" for each in caught.value.findings]


def test_files_are_found_above_the_directory_with_their_override(tmp_path: Path) -> None:
    files = {
        "docker-compose.yml": "x: [",
        "compose.yml": WEB,
        "docker-compose.override.yml": web_file("user: ${U}"),
        ".env": "U=1",
    }
    (tmp_path / "My.App/a/b").mkdir(parents=True)
    project = load(tmp_path / "My.App", files, directory=tmp_path / "My.App/a/b")
    assert [path.name for path in project.files] == ["compose.yml", "docker-compose.override.yml"]
    assert (project.name, project.directory) == ("myapp", tmp_path / "My.App")
    assert project.model.value_at("services", "web", "user") == "1"
    assert [each.message for each in project.warnings] == ["this file is ignored, because compose.yml exists"]


def test_variables_choose_files_name_and_profiles(tmp_path: Path) -> None:
    settings = "COMPOSE_FILE=a.yml;b.yml\nCOMPOSE_PATH_SEPARATOR=;\nCOMPOSE_PROJECT_NAME=shop\nCOMPOSE_PROFILES=x, y"
    files = {
        "a.yml": "name: other\n" + WEB,
        "b.yml": web_file("profiles: [y]\nuser: $COMPOSE_PROJECT_NAME"),
        "my.env": settings,
    }
    assert load(tmp_path, files, {"COMPOSE_ENV_FILES": "my.env"}).model.value_at("services", "web", "user") == "shop"
    assert load(tmp_path, files, env_files=[Path("my.env")], name="given").name == "given"
    assert load(tmp_path, files, paths=[Path("a.yml")]).name == "other"


def test_a_project_with_errors_still_has_a_name(tmp_path: Path) -> None:
    write(tmp_path, {"compose.yaml": "name: Shop\n" + web_file("ports: ${U:?}")})
    assert project_name(directory=tmp_path, environ={}) == ("shop", None)


def test_standard_input_is_a_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(web_file("build: app").encode())))
    assert load(tmp_path, {}, paths=[Path("-")]).model.value_at("services", "web", "build", "context") == f"{tmp_path}/app"


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_files_from_windows_are_read(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "compose.yaml").write_text(web_file("user: $U"), encoding=encoding, newline="\r\n")
    (tmp_path / ".env").write_text("U=ada\n", encoding=encoding, newline="\r\n")
    assert load(tmp_path, {}).model.value_at("services", "web", "user") == "ada"


@pytest.mark.parametrize(
    ("template", "expected"),
    [
        ("$A ${A}x $$A $$$A $ $1 a$", "a ax $A $a $ $1 a$"),
        ("${E:-d} ${E-d} ${U-d} ${A:-d}", "d  d a"),
        ("${E:+r} ${E+r} ${U+r} ${A:+r}", " r  r"),
        ("${U:-${E:-${A}}}-${A:?no}${E?no}", "a-a"),
        ('${U:-{"a":{"b":1}}} ${U:-a-b?c}', '{"a":{"b":1}} a-b?c'),
    ],
)
def test_interpolation(tmp_path: Path, template: str, expected: str) -> None:
    assert web(tmp_path, f"user: '{template}'", {"A": "a", "E": ""})["user"] == expected


def test_env_file_syntax(tmp_path: Path) -> None:
    text = (
        "# comment\nexport A = one # two\nB=x#y\nC='$A\\n\\'' # c\nD=\"$A\\t\\$A\\\"\nline\"\nE: ${A}-$SHELL_ONLY\n"
        "SHELL_ONLY\nUNSET\na.b-c=\nOWN=file\nGONE=file"
    )
    keys = "env_file: [a, {path: absent, required: false}, {path: raw, format: raw}]\nenvironment: [OWN=own, GONE, FROM_SHELL]"
    service = web(tmp_path, keys, {"SHELL_ONLY": "s", "FROM_SHELL": "f"}, a=text, raw='R="$A" # r')
    assert service["environment"] == {
        "A": "one",
        "B": "x#y",
        "C": "$A\\n'",
        "D": 'one\t$A"\nline',
        "E": "one-s",
        "SHELL_ONLY": "s",
        "a.b-c": "",
        "OWN": "own",
        "R": '"$A" # r',
        "FROM_SHELL": "f",
    }


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ("ports: [22:22]", [{"target": 22, "published": "22", "protocol": "tcp"}]),
        ("ports: ['[::1]::53/UDP']", [{"target": 53, "host_ip": "::1", "protocol": "udp"}]),
        ("ports: [1-2:3-4]", [{"target": n + 2, "published": str(n), "protocol": "tcp"} for n in (1, 2)]),
        ("ports: [1-9:3, {target: '3', published: 1-9}]", [{"target": 3, "published": "1-9", "protocol": "tcp"}]),
        ("volumes: [/a/]", [{"type": "volume", "target": "/a"}]),
        (
            "environment: {A: no, B: true, C: 1.50, D: 010, E: 2001-01-01}",
            {"A": "no", "B": "true", "C": "1.5", "D": "8", "E": "2001-01-01"},
        ),
        ("command: a 'b c' \"d\\\"\" e\\ f '' $$X", ["a", "b c", 'd"', "e f", "", "$X"]),
        ("command: a b && c", ["a", "b"]),
        ("command:\ta $$(b c) `d e` f\\ng\t# comment\n\t", ["a", "$(b c)", "`d e`", "f\ng"]),
        ("user: a\tb\t", "a\tb"),
        ("entrypoint: ''", []),
        ("extra_hosts: ['a:::1', 'a=[::2]', 'b:1.2.3.4']", {"a": ["::1", "::2"], "b": ["1.2.3.4"]}),
        ("sysctls: [a.b=1]", {"a.b": "1"}),
        (
            "healthcheck: {test: exit 0, interval: 1m30s, retries: '${U:-3}'}",
            {"test": ["CMD-SHELL", "exit 0"], "interval": 90, "retries": 3},
        ),
        ("mem_limit: 1.5GB", 3 << 29),
        ("read_only: ${U:-yes}", True),
        ("ulimits: {nofile: 9}", {"nofile": {"soft": 9, "hard": 9}}),
        ("unknown: [1]", [1]),
    ],
)
def test_short_syntax_becomes_long(tmp_path: Path, keys: str, expected: Any) -> None:
    assert web(tmp_path, keys)[keys.partition(":")[0]] == expected


def test_values_know_their_origin(tmp_path: Path) -> None:
    keys = "volumes:\n- ./a:${T:-/a}:ro\n- ${D:-./b}/c:/b\n- ~/d:/d\ncommand: run $A\nsecrets: [{source: s, mode: 0440}]"
    files = {"compose.yaml": web_file(keys) + "secrets: {s: {environment: A}}"}
    project = load(tmp_path, files, {"A": "hunter2", "HOME": "/home/ada"})
    service = project.section("services")["web"]
    sources = [each.entries["source"] for each in service.entries["volumes"].elements]
    assert [(each.value, each.written, each.template, each.location.line) for each in sources] == [
        (f"{tmp_path}/a", "./a", None, 5),
        (f"{tmp_path}/b/c", "./b/c", "${D:-./b}/c", 6),
        ("/home/ada/d", "~/d", None, 7),
    ]
    assert service.entries["command"].is_interpolated
    assert not service.entries["image"].is_interpolated
    assert service.value_at("secrets") == [{"source": "s", "target": "/run/secrets/s", "mode": 0o440}]
    assert project.model.value_at("secrets", "s", "content") == "hunter2"
    assert "hunter2" not in repr(project)


def test_later_files_and_documents_merge_into_earlier_ones(tmp_path: Path) -> None:
    base = """
        x-base: &base {image: nginx, user: a}
        services:
          gone: *base
          web:
            <<: [{user: b}, *base]
            command: [a, b]
            entrypoint: a
            environment: [A=1, B=1, C=1]
            volumes: [/old:/a, /b:/b]
            ports: [80]
            dns: 1.1.1.1
            cap_add: [A]
            x-formation: {memory: 1g, only_on: [a]}
        ---
        services: {web: {cap_add: [A, B]}}
    """
    override = """
        services:
          gone: !reset
          web:
            command: c
            entrypoint:
            environment: {B: 2, C: !reset null}
            volumes: [/new:/a]
            ports: !override [81]
            dns: !reset []
            x-formation: {only_on: [b]}
    """
    services = load(tmp_path, {"compose.yaml": base, "compose.override.yaml": override}).model.value_at("services")
    assert [mount["source"] for mount in services["web"].pop("volumes")] == ["/new", "/b"]
    assert services == {
        "web": {
            "image": "nginx",
            "user": "b",
            "command": ["c"],
            "environment": {"A": "1", "B": "2"},
            "cap_add": ["A", "B"],
            "ports": [{"target": 81, "protocol": "tcp"}],
            "networks": {"default": {}},
            "x-formation": {"memory": "1g", "only_on": ["b"]},
        }
    }


def test_extended_and_included_files_keep_their_own_directory(tmp_path: Path) -> None:
    files = {
        "compose.yaml": "include: [db/compose.yaml]\n" + web_file("extends: {file: lib/base.yml, service: b}\nuser: !reset"),
        "lib/base.yml": "services: {a: {build: ., user: u, env_file: e}, b: {extends: a, depends_on: [db]}}",
        "lib/e": "X=1",
        "db/compose.yaml": "services: {db: {image: '$I:$T', build: {}, environment: [I]}}",
        "db/.env": "I=postgres\nT=15",
        ".env": "T=16",
    }
    services = load(tmp_path, files).model.value_at("services")
    assert (services["web"]["build"]["context"], services["web"]["environment"]) == (f"{tmp_path}/lib", {"X": "1"})
    assert not {"user", "extends"} & services["web"].keys()
    assert (services["db"]["image"], services["db"]["environment"]) == ("postgres:16", {"I": "postgres"})
    assert services["db"]["build"]["context"] == f"{tmp_path}/db"


@pytest.mark.parametrize(
    ("options", "active"),
    [({}, "web db"), ({"profiles": ["*"]}, "web db tool"), ({"services": ["tool"]}, "db tool"), ({"services": ["db"]}, "db")],
)
def test_profiles_and_names_select_services(tmp_path: Path, options: dict[str, Any], active: str) -> None:
    text = """
        services:
          web: {image: a, depends_on: {tool: {condition: service_started, required: false}}}
          db: {image: a}
          tool: {image: a, profiles: [debug], links: ['db:database']}
    """
    project = load(tmp_path, {"compose.yaml": text}, **options)
    assert list(project.section("services")) == active.split()
    assert set(project.inactive_services) == {"web", "db", "tool"} - set(active.split())


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ("environment:\n  - A: hunter2", "5: an item of services.web.environment must be text, not a mapping"),
        ("environment:\n  A: 'hunter2\n\n", "5: invalid YAML: a quote is not closed"),
        ("environment:\n  A: *hunter2", "5: invalid YAML: an alias names no earlier anchor"),
        ("environment:\n  A: @hunter2", "5: invalid YAML: a value begins with a reserved character"),
        ("environment:\n  A: a: hunter2", "5: invalid YAML: unexpected ':'"),
        ("environment:\n  A: ${hunter2", "5: invalid interpolation after '${'"),
        ("user: ${U:?ask Ada}", "4: the required variable U has no value: ask Ada"),
        ("environment: {A=hunter2, A=hunter2}", "4: the key 'A' is already defined at line 4"),
        ("image: again", "4: the key 'image' is already defined at line 3"),
        ("ports: 80", "4: services.web.ports must be a list"),
        ("ports: ['70000:80']", "4: an item of services.web.ports needs port numbers up to 65535"),
        ("stop_grace_period: 5", "4: services.web.stop_grace_period must be a duration with a unit, such as 30s or 1m30s"),
        ("volumes: [data:/a]", "4: services.web uses the volume 'data', which is not defined"),
        ("depends_on: [db]", "4: services.web depends on 'db', which is not defined"),
        ("depends_on: [web]", "4: services depend on each other: web -> web"),
        ("extends: web", "4: services extend each other: web -> web"),
        ("x: " + "[" * 99 + "]" * 99, "4: the file is nested more than 64 levels deep"),
    ],
)
def test_an_error_has_a_line_and_a_reason_but_no_value(tmp_path: Path, keys: str, expected: str) -> None:
    assert errors(tmp_path, {"compose.yaml": web_file(keys)}) == [f"compose.yaml:{expected}"]


def test_errors_in_several_places_are_all_reported(tmp_path: Path) -> None:
    assert len(errors(tmp_path, {"compose.yaml": web_file("init: 3\ncpus: many\nvolumes: [{target: /a}]")})) == 3
    found = errors(tmp_path, {"compose.yaml": web_file("env_file: [a, b]"), "a": "A=1\n\nhunter2 !\n"})
    assert found == ["a:3: the line is not NAME=value", f"compose.yaml:4: cannot read {tmp_path}/b: No such file or directory"]


def test_a_password_with_a_dollar_is_not_quoted_in_the_warning(tmp_path: Path) -> None:
    project = load(tmp_path, {"compose.yaml": web_file("environment: [A=pa$hunter2, D=PA$W0RD, B=$UNSET, C=$UNSET]")})
    assert [each.message for each in project.warnings] == [
        "a $ begins the name of an unset variable, which is removed",
        "the variable UNSET is not set, and is replaced by empty text",
    ]


@pytest.mark.parametrize(
    ("text", "expected"),
    [("|\n\n \n  a", "\n\na\n"), ("a\n  \tb", "a b"), ("a\n  \t \tb\n  c", "a b c"), ("|\n  a\n  \tb", "a\n\tb\n")],
)
def test_blank_lines_and_tabs_within_a_value_are_read_as_in_compose(tmp_path: Path, text: str, expected: str) -> None:
    value = text.replace("\n", "\n    ")
    assert load(tmp_path, {"compose.yaml": f"services:\n  web:\n    user: {value}\n    image: a"}).model.value_at(
        "services", "web", "user"
    ) == (expected)


@pytest.mark.parametrize("form", ["''", "raw"])
def test_only_the_comments_of_an_env_file_may_have_a_legacy_encoding(tmp_path: Path, form: str) -> None:
    keys = f"env_file: [{{path: a.env, format: {form}}}]"
    (tmp_path / "a.env").write_bytes(b"# caf\xe9\nA=1\n")
    assert web(tmp_path, keys)["environment"] == {"A": "1"}
    for line in (b"B=caf\xe9", b"caf\xe9=1"):
        (tmp_path / "a.env").write_bytes(b"A=1\n" + line)
        assert errors(tmp_path, {"compose.yaml": web_file(keys)}) == ["a.env:2: the line is not UTF-8 text"]


def test_unquoted_values_that_compose_rewrites_get_a_warning(tmp_path: Path) -> None:
    rewritten = "A: 2024-01-15, B: 0123456789, C: 1234567.5, D: 2024-1-5 10:20:30.5, E: 18446744073709551616"
    same = "F: '2024-01-15', G: 2024-13-45, H: 123456.5, I: 1234567890, J: true"
    project = load(tmp_path, {"compose.yaml": web_file(f"environment: {{{rewritten}, {same}}}")})
    assert "".join(each.message.split()[0][-1] for each in project.warnings) == "ABCDE"
    assert project.model.value_at("services", "web", "environment", "A") == "2024-01-15"


def test_input_that_would_grow_without_limit_is_rejected(tmp_path: Path) -> None:
    assert "include each other" in errors(tmp_path, {"compose.yaml": "include: [b]", "b": "include: [compose.yaml]"})[0]
    assert "larger than" in errors(tmp_path, {"compose.yaml": WEB, ".env": "A=xx\n" + "A=$A$A$A$A$A$A$A$A\n" * 40})[0]


SEED_FILE = """\
name: shop
include: [{path: [lib.yml], env_file: a.env, project_directory: .}]
services:
  web:
    extends: {service: lib, file: lib.yml}
    build: {context: ., args: [A], secrets: [s], additional_contexts: [a=b]}
    command: a "b" ${A:-c}
    ports: ["127.0.0.1:80:80", {target: 1, published: 2}]
    volumes: ["./a:/a:ro", {type: bind, source: a, target: /b}]
    env_file: [{path: a.env, required: true}]
    environment: {A: 1}
    depends_on: {lib: {condition: service_healthy}}
    secrets: [{source: s, target: t, mode: 0400}]
    extra_hosts: {a: [b]}
    devices: [{source: a}]
    networks: {default: {aliases: [a]}}
    ipc: service:lib
    profiles: []
    links: [lib]
secrets: {s: {environment: A, external: {name: a}}}
"""
ROUND_COUNT = 120
REPLACEMENTS = (
    "",
    "1",
    "[]",
    "{}",
    "[[a]]",
    "{a: b}",
    "!reset a",
    "!reset [a]",
    "!override a",
    "!reset {}",
    "'${'",
    "~",
    "''",
    "*a",
)


@pytest.mark.slow
def test_damaged_files_give_only_compose_errors(tmp_path: Path) -> None:
    rng = random.Random(1)
    write(tmp_path, {"lib.yml": "services: {lib: {image: a}}", "a.env": "A=1"})
    assert load(tmp_path, {"compose.yaml": SEED_FILE}).name == "shop"
    spans = [
        found.span(1)
        for found in re.finditer(r"(?=(?<=[ \[])(\[[^][]*\]|\{[^{}]*\}|\"[^\"]*\"|[\w./]+(?=[],}\n])))", SEED_FILE)
    ]
    refused_count = 0
    for _ in range(ROUND_COUNT):
        start, end = rng.choice(spans)
        text = SEED_FILE[:start] + rng.choice(REPLACEMENTS) + SEED_FILE[end:]
        try:
            load(tmp_path, {"compose.yaml": rng.choice((text, f"{SEED_FILE}---\n{text}"))})
        except ComposeError:
            refused_count += 1
    assert 0 < refused_count < ROUND_COUNT
