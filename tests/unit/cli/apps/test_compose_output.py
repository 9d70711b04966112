"""The verbs of `formation compose` that only print."""

import io
import json

import pytest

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


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("up -V", "compose rm -sfv"),
        ("up --profile x", "before the verb"),
        ("scale web=2", "--scale"),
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
