"""The commands and links in the docs are valid."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
import typer

from formation.cli.app import make_command
from tests.docs.documents import ROOT, Command, commands, documents

_LINK = re.compile(r"\[[^\]]*\]\(([^)\s]+)\)")
_HEADING = re.compile(r"^#+ (.+)$", re.MULTILINE)
# Placeholders that stand for any command.
_ANY = re.compile(r"[A-Z]+$|…")


def mistake(command: Command, root: Any) -> str:
    """Return the reason why the parser rejects the command, or an empty string."""
    group, context, words = root, None, list(command.words)
    name = "formation"
    try:
        while True:
            context = group.make_context(name, words, parent=context)
            if not hasattr(group, "resolve_command"):
                return ""
            words = [*context._protected_args, *context.args]
            if not words or _ANY.match(words[0]):
                return ""
            name, group, words = group.resolve_command(context, words)
    except typer.Exit:
        return ""
    except typer.TyperException as error:
        message = str(getattr(error, "format_message", error.__str__)())
        is_left_out = type(error).__name__ == "MissingParameter" or message.endswith("requires an argument.")
        return "" if is_left_out and not command.is_whole else f"{command.text}: {message}"


def broken_links(path: Path, text: str) -> list[str]:
    """Return the links to missing files or headings."""
    broken = []
    for target in _LINK.findall(text):
        if "://" in target or target.startswith("mailto:"):
            continue
        file, _, anchor = target.partition("#")
        linked = (path.parent / file).resolve() if file else path
        if not linked.exists():
            broken.append(f"{path.relative_to(ROOT)}: {target}: no such file")
        elif anchor and anchor not in map(_anchor, _HEADING.findall(linked.read_text())):
            broken.append(f"{path.relative_to(ROOT)}: {target}: no such heading")
    return broken


def _anchor(heading: str) -> str:
    """Return the anchor that GitHub generates for a heading."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


def test_every_documented_command_parses() -> None:
    root = make_command()
    # errors.md shows invalid commands on purpose.
    paths = [path for path in documents() if path.name != "errors.md"]
    found = [command for path in paths for command in commands(path.read_text(), str(path.relative_to(ROOT)))]
    assert len(found) > 150
    assert [text for command in found if (text := mistake(command, root))] == []


def test_every_link_resolves() -> None:
    assert [link for path in documents() for link in broken_links(path, path.read_text())] == []


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("`formation vm crate hello`", "crate"),
        ("`formation vm start|stopp web`", "stopp"),
        ("```sh\nsudo formation ps --al | less\n```", "--al"),
        ("```sh\nformation init && formation vm show\n```", "Missing argument"),
        ("```console\n$ formation doctr\nall is well\n```", "doctr"),
        ("    formation image built DIRECTORY     build it", "built"),
        ("```sh\nformation create hello \\\n  --nope\n```", "--nope"),
    ],
)
def test_the_check_of_commands_can_fail(text: str, expected: str) -> None:
    root = make_command()
    assert expected in "".join(mistake(command, root) for command in commands(text, "x.md"))


def test_index_lists_every_page() -> None:
    named = set(_LINK.findall((ROOT / "docs" / "README.md").read_text()))
    pages = {str(path.relative_to(ROOT / "docs")) for path in documents() if path.is_relative_to(ROOT / "docs")}
    # The other two only lead from an address that a release prints to its section.
    assert pages - named == {"README.md", "reference/lan.md", "reference/repair.md"}


def test_the_check_of_links_can_fail() -> None:
    text = "[a](docs/nothing.md) [b](docs/reference/dns.md#nothing) [c](docs/reference/dns.md#settings)"
    assert len(broken_links(ROOT / "README.md", text)) == 2


# What the errors, help and generated files of each release refer to.
_PRINTED = {
    "docs": "api clusters compose confinement devices dns formfile ingress metrics operations vms",
    "docs/internals": "confinement",
    "docs/reference": "api bind-mounts clusters compose devices dns formfile ingress install lan metrics operations repair",
}


def test_the_pages_that_a_release_prints_keep_their_address() -> None:
    pages = [f"{folder}/{name}.md" for folder, names in _PRINTED.items() for name in names.split()]
    assert [page for page in pages if not (ROOT / page).is_file()] == []
