"""The tables in docs/reference/compose.md are generated from the code, and its example is valid."""

from __future__ import annotations

import os
import re
from pathlib import Path

from formation.compose.app import load_app
from formation.compose.mapping.extension import SERVICE_OPTIONS, UPDATE_OPTIONS
from formation.compose.mapping.keys import ROWS, SERVICE, Support
from tests.docs.documents import ROOT
from tests.docs.reference import REWRITE, table

PAGE = ROOT / "docs/reference/compose.md"
_ORDER = (Support.REFUSED, Support.IGNORED, Support.PARTIAL, Support.FULL, Support.HARMLESS)


def options_table() -> str:
    lines = ["| key | example | meaning | default |", "|---|---|---|---|"]
    for name, option in SERVICE_OPTIONS.items():
        lines.append(f"| `{name}` | `{option.example}` | {option.meaning} | {'yes' if option.is_inherited else ''} |")
    return "\n".join(lines)


def keys_table(*, of_service: bool) -> str:
    """List the keys that do not simply work, with one row for those that are treated alike."""
    paths: dict[tuple[Support, str], list[str]] = {}
    for row in ROWS:
        if row.parent.startswith(SERVICE) == of_service and (row.support is not Support.FULL or row.note):
            parent = row.parent.removeprefix(SERVICE).replace(".*", "")
            paths.setdefault((row.support, row.note), []).extend(f"{parent}.{name}".lstrip(".") for name in row.names)
    rows = [
        (", ".join(f"`{path}`" for path in paths[support, note]), f"{support}: {note}" if note else support)
        for support, note in sorted(paths, key=lambda key: _ORDER.index(key[0]))
    ]
    return "\n".join(table(("keys", "support"), rows))


def test_generated_tables_are_current() -> None:
    tables = {
        "x-formation": options_table(),
        "service-keys": keys_table(of_service=True),
        "top-level-keys": keys_table(of_service=False),
    }
    check_tables(PAGE, tables)
    rows = [(f"`{name}`", f"`{option.example}`", option.meaning) for name, option in UPDATE_OPTIONS.items()]
    check_tables(PAGE.with_name("updates.md"), {"updates": "\n".join(table(("key", "example", "meaning"), rows))})


def check_tables(page: Path, tables: dict[str, str]) -> None:
    text, count = re.subn(
        r"(?s)(<!-- generated: (\S+) -->\n).*?(<!-- end -->)",
        lambda found: f"{found[1]}\n{tables[found[2]]}\n\n{found[3]}",
        page.read_text(),
    )
    if os.environ.get("FORMATION_REWRITE_DOCS"):
        page.write_text(text)
    assert count == len(tables)
    assert page.read_text() == text, f"regenerate it: {REWRITE}"


def test_override_example_makes_a_refused_file_deployable(tmp_path: Path) -> None:
    (tmp_path / "compose.override.yaml").write_text(re.findall(r"(?s)```yaml\n(.*?)```", PAGE.read_text())[0])
    (tmp_path / "compose.yaml").write_text("""
services:
  web: {image: shop, pid: host, devices: [/dev/dri], volumes: ["/proc:/host/proc", "/usr/share:/media"]}
  db: {image: postgres, ports: ["5432:5432"], volumes: ["pgdata:/var/lib/postgresql/data"]}
volumes: {pgdata: {}}
""")
    app = load_app(directory=tmp_path, name="shop", environ={})
    assert ([service.name for service in app.services], app.warnings) == (["web", "db"], ())
    assert [(volume.name, volume.size_gib) for volume in app.volumes] == [("shop-pgdata", 50)]
