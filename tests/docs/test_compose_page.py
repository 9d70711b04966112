"""The tables in docs/reference/compose.md are generated from the code, and its example is valid."""

from __future__ import annotations

import os
import re
from itertools import groupby
from pathlib import Path

from formation.compose.app import load_app
from formation.compose.mapping.extension import SERVICE_OPTIONS
from formation.compose.mapping.keys import ROWS, SERVICE
from tests.docs.documents import ROOT
from tests.docs.reference import REWRITE

PAGE = ROOT / "docs/reference/compose.md"


def options_table() -> str:
    lines = ["| key | example | meaning | default |", "|---|---|---|---|"]
    for name, option in SERVICE_OPTIONS.items():
        lines.append(f"| `{name}` | `{option.example}` | {option.meaning} | {'yes' if option.is_inherited else ''} |")
    return "\n".join(lines)


def keys_table() -> str:
    lines = ["| in | keys | support | notes |", "|---|---|---|---|"]
    for parent, rows in groupby(ROWS, lambda row: row.parent):
        inner = parent.removeprefix(SERVICE).removeprefix(".").removesuffix(".*")
        place = f"a service's `{inner}`" if parent.startswith(f"{SERVICE}.") else f"a {parent.removesuffix('s.*')}"
        for index, row in enumerate(rows):
            names = ", ".join(f"`{name}`" for name in row.names)
            lines.append(f"| {'' if index else place if parent else 'the top level'} | {names} | {row.support} | {row.note} |")
    return "\n".join(lines)


def test_generated_tables_are_current() -> None:
    tables = {"x-formation": options_table(), "keys": keys_table()}
    text, count = re.subn(
        r"(?s)(<!-- generated: (\S+) -->\n).*?(<!-- end -->)",
        lambda found: f"{found[1]}\n{tables[found[2]]}\n\n{found[3]}",
        PAGE.read_text(),
    )
    if os.environ.get("FORMATION_REWRITE_DOCS"):
        PAGE.write_text(text)
    assert count == len(tables)
    assert PAGE.read_text() == text, f"regenerate it: {REWRITE}"


def test_override_example_makes_a_refused_file_deployable(tmp_path: Path) -> None:
    (tmp_path / "compose.override.yaml").write_text(re.findall(r"(?s)```yaml\n(.*?)```", PAGE.read_text())[0])
    (tmp_path / "compose.yaml").write_text("""
services:
  web: {image: shop, devices: [/dev/ttyUSB0], volumes: ["/var/run/docker.sock:/var/run/docker.sock", "/usr/share:/media"]}
  db: {image: postgres, ports: ["5432:5432"], volumes: ["pgdata:/var/lib/postgresql/data"]}
  watchtower: {image: watchtower, pid: host}
volumes: {pgdata: {}}
""")
    app = load_app(directory=tmp_path, name="shop", environ={})
    assert ([service.name for service in app.services], app.warnings) == (["web", "db"], ())
    assert [(volume.name, volume.size_gib) for volume in app.volumes] == [("shop-pgdata", 50)]
