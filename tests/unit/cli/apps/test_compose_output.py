"""The verbs of `formation compose` that only print."""

import io
import json

import pytest
import yaml

from formation import __version__
from formation.cli.compose.listing import print_rows
from formation.cli.framework.context import Cli
from formation.core.errors import UsageError

FILE = """
services:
  web:
    image: nginx:${TAG:-1}
    command: sh -c 'echo $$HOME "on"'
    ports: ["8080:80"]
    extra_hosts: ["other:10.0.0.1"]
    volumes: [data:/data, /var/run/docker.sock:/var/run/docker.sock]
    secrets: [token]
    stop_grace_period: 90s
    healthcheck: {test: "true", interval: 500ms}
  debug: {build: ., profiles: [tools]}
volumes: {data: {}, unused: {}}
secrets: {token: {environment: TOKEN}}
"""


def test_config_prints_a_model_that_loads_again_as_itself(run, home, monkeypatch):
    (home / "shop").mkdir()
    (home / "shop" / "compose.yaml").write_text(FILE)
    monkeypatch.chdir(home / "shop")
    monkeypatch.setenv("TOKEN", "correct-horse")
    text = run("compose", "config").out
    shown = json.loads(run("compose", "config", "--format", "json").out)
    assert (shown["services"]["web"]["stop_grace_period"], shown["volumes"]) == ("1m30s", {"data": {"name": "shop_data"}})
    assert "correct-horse" not in text
    assert run("compose", "config", "-q").out == ""
    assert run("compose", "--profile", "tools", "config", "--images").out == "shop-debug\nnginx:1\n"
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(text.encode())))
    assert run("compose", "-f", "-", "config").out == text
    (home / "shop" / "compose.yaml").write_text(FILE.replace("ports", "prots"))
    assert run("compose", "config", "-q").status == 1


LITERAL = """
services:
  web:
    build: ${CONTEXT}
    ports: ["${PORT:-8080}:80", "${OTHER:?}:81", "82:82"]
    volumes: ["${DATA}:/data"]
    env_file: absent.env
    environment: ["URL=${HOST:+http://$HOST}", "PRICE=$$5"]
    stop_grace_period: ${GRACE}
  part: {profiles: [extra], models: [chat]}
models: {chat: {model: ai/small}}
"""


def test_config_leaves_out_the_steps_that_it_is_told_to(run, home, monkeypatch):
    (home / "compose.yaml").write_text(LITERAL)
    monkeypatch.chdir(home)
    text = run("compose", "-p", "shop", "config", "--no-interpolate").out
    assert '- ${PORT:-8080}:80\n      - "${OTHER:?}:81"\n      - mode: ingress\n        target: 82\n' in text
    web = yaml.safe_load(text)["services"]["web"]
    assert (web["build"], web["volumes"], web["environment"]["PRICE"]) == ("${CONTEXT}", ["${DATA}:/data"], "$$5")
    variables = json.loads(run("compose", "-p", "shop", "config", "--variables", "--format", "json").out)
    assert list(variables) == ["CONTEXT", "DATA", "GRACE", "HOST", "OTHER", "PORT"]
    assert (variables["PORT"]["DefaultValue"], variables["HOST"]["PresenceValue"]) == ("8080", "http://$HOST")
    assert [name for name, each in variables.items() if each["Required"]] == ["OTHER"]
    for name, value in {"CONTEXT": ".", "OTHER": "81", "DATA": "./data", "GRACE": "1s"}.items():
        monkeypatch.setenv(name, value)
    config = ("compose", "-p", "shop", "--profile", "extra", "config", "--no-env-resolution")
    assert "neither an image nor a build" in run(*config).err
    assert run(*config, "--no-consistency", "--models").out == "ai/small\n"
    before = run(*config, "--no-consistency", "--hash", "*").out.splitlines()
    monkeypatch.setenv("PORT", "9090")
    after = run(*config, "--no-consistency", "--hash", "part,web").out.splitlines()
    assert [old == new for old, new in zip(before, after, strict=True)] == [True, False]


@pytest.mark.parametrize(
    ("line", "is_short"),
    [
        ("version --short=true --progress rawjson", True),
        ("version --short --short=false", False),
        ("--dry-run=false version --short=1 --menu=false --progress plain --ansi never --no-color --quiet-pull", True),
        ("version --format --short=true", False),
    ],
)
def test_a_flag_takes_a_value_and_any_verb_takes_those_for_the_display(run, line, is_short):
    assert run("compose", *line.split()).out == (f"{__version__}\n" if is_short else f"formation {__version__}\n")


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("up -V", "compose rm -sfv"),
        ("up --profile x", "before the verb"),
        ("attach --no-stdin web", "logs -f"),
        ("logs --since x", "42m"),
    ],
)
def test_what_is_not_supported_names_the_alternative(run, line, hint):
    done = run("compose", "-p", "shop", *line.split())
    assert done.status
    assert hint in done.err


def test_templates_take_fields_and_refuse_anything_else(capsys):
    rows = [{"Name": "{{.Size}}", "Size": 1}]
    print_rows(Cli(), rows, {"Name": "VM"}, r"table {{.Name}}\t{{ .Size }}")
    print_rows(Cli(), rows, {}, "{{json .}}")
    assert capsys.readouterr().out == 'VM         SIZE\n{{.Size}}  1\n{"Name":"{{.Size}}","Size":1}\n'
    for template in ("{{.Other}}", "{{upper .Name}}", "yaml"):
        with pytest.raises(UsageError, match="--format"):
            print_rows(Cli(), rows, {}, template)
