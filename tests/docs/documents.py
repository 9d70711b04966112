"""Finds the documentation pages and the `formation` commands in them.

A command in a shell block must run as written. A command in prose may omit arguments, name several verbs (`vm start|stop`) or
end in an ellipsis.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import product
from pathlib import Path

ROOT = Path(__file__).parents[2]
GUIDE = ROOT / "docs/guide"
# Shell tokens that separate commands.
_SEPARATORS = frozenset({"&&", "||", "|", ";", "&", "(", ")"})
_REDIRECTIONS = frozenset({">", ">>", "<", "2>", ">&"})
_FENCE = re.compile(r"^\s*```(\w*) ?(\w*)")
_SPAN = re.compile(r"(?<!`)`([^`]+)`(?!`)")


@dataclass(frozen=True, slots=True)
class Command:
    """One call of `formation`."""

    place: str
    """FILE:LINE."""
    words: tuple[str, ...]
    """The arguments, without the program name."""
    is_whole: bool
    """Whether the command must run as written."""

    @property
    def text(self) -> str:
        """The location and the command, for failure messages."""
        return f"{self.place}: formation {' '.join(self.words)}"


def documents() -> list[Path]:
    """Return all documentation pages, without the links that keep a page's earlier address."""
    folders = ("docs", "examples", "peers", "schemas", "bench")
    pages = (path for folder in folders for path in sorted((ROOT / folder).rglob("*.md")) if not path.is_symlink())
    return [ROOT / "README.md", ROOT / "CHANGELOG.md", *pages]


@dataclass(frozen=True, slots=True)
class Block:
    """A fenced block of shell commands."""

    first_line: int
    machine: str
    """The environment that runs the block, as in ```` ```sh attic ````; empty if no test runs it."""
    lines: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Fence(Block):
    """A fenced block in any language."""

    language: str


def fences(text: str) -> Iterator[Fence]:
    """Yield all fenced blocks."""
    begun: re.Match[str] | None = None
    first_line, lines = 0, list[str]()
    for number, line in enumerate(text.splitlines(), 1):
        fence = _FENCE.match(line)
        if fence and begun is None:
            first_line, begun, lines = number + 1, fence, []
        elif fence and begun is not None:
            yield Fence(first_line, begun[2], tuple(lines), begun[1])
            begun = None
        else:
            lines.append(line)


def shell_blocks(text: str) -> Iterator[Block]:
    """Yield the `sh` blocks, and the commands after the prompts of `console` blocks."""
    for fence in fences(text):
        lines = fence.lines
        if fence.language == "console":
            # Three spaces start a comment in these blocks.
            lines = tuple(re.split(r"\s{3,}", line[2:])[0] if line.startswith("$ ") else "" for line in map(str.lstrip, lines))
        if fence.language in ("sh", "console"):
            yield Block(fence.first_line, fence.machine, lines)


def section(place: str) -> str:
    """Return `PAGE` of the guide, its section `PAGE: HEADING`, or with `PAGE:` the text before its first section."""
    page, colon, heading = place.partition(":")
    text = (GUIDE / f"{page}.md").read_text()
    if heading:
        text = text.split(f"\n##{heading}\n")[1]
    return text.partition("\n## ")[0] if colon else text


def missing_lines(shown: Iterable[str], printed: str) -> list[str]:
    """Return the lines of an example output that the real output lacks. `…` stands for anything, and spacing is ignored."""
    lines = [" ".join(line.split()) for line in printed.splitlines()]
    patterns = {line: ".*".join(map(re.escape, " ".join(line.split()).split("…"))) for line in shown}
    return [line for line, pattern in patterns.items() if not any(re.search(pattern, each) for each in lines)]


def blocks_for(machine: str) -> list[Block]:
    """Return the blocks of all pages that run in this environment."""
    return [block for path in documents() for block in shell_blocks(path.read_text()) if block.machine == machine]


def commands(text: str, name: str) -> list[Command]:
    """Every call of `formation` in a document."""
    found = []
    for block in shell_blocks(text):
        for offset, line in _joined(block.lines):
            found += [Command(f"{name}:{block.first_line + offset}", words, True) for words in _calls(line)]
    prose = without_fences(text)
    for span in _SPAN.finditer(prose):
        number = prose.count("\n", 0, span.start()) + 1
        found += [Command(f"{name}:{number}", words, False) for words in _calls(re.sub(r"[][\s]+", " ", span[1]))]
    for number, line in enumerate(prose.splitlines(), 1):
        if line.startswith("    formation "):
            found += [Command(f"{name}:{number}", words, False) for words in _calls(re.split(r"\s{3,}", line.strip())[0])]
    return found


def _joined(lines: Iterable[str]) -> Iterator[tuple[int, str]]:
    """Join lines that are continued with a backslash."""
    begun = ""
    for offset, line in enumerate(lines):
        if line.endswith("\\"):
            begun += line[:-1]
        else:
            yield offset, begun + line
            begun = ""


def without_fences(text: str) -> str:
    """Replace fenced blocks with empty lines."""
    kept, is_code = [], False
    for line in text.splitlines():
        is_fence = bool(_FENCE.match(line))
        kept.append("" if is_code or is_fence else line)
        is_code ^= is_fence
    return "\n".join(kept)


def _calls(line: str) -> Iterator[tuple[str, ...]]:
    """The arguments of each `formation` that a line of shell calls."""
    if "formation " not in line:
        return
    # As in a shell, only a # at the start of a word begins a comment. Node URLs contain one.
    typed = re.sub(r"(^|\s)#.*", "", line)
    lexer = shlex.shlex(re.sub(r"(?<=\w)\|(?=\w)", "\0", typed), posix=True, punctuation_chars=True)
    lexer.whitespace_split, lexer.commenters = True, ""
    call: list[str] | None = None
    is_start = True
    for word in [*lexer, ";"]:
        if word in _SEPARATORS:
            if call:
                yield from _alternatives(call)
            call, is_start = None, True
        elif call is not None:
            call.append(word)
        elif word == "formation" and is_start:
            call = []
        elif word != "sudo" and "=" not in word:
            is_start = False


def _alternatives(words: list[str]) -> Iterator[tuple[str, ...]]:
    """`start|stop` names two commands."""
    ends = next((index for index, word in enumerate(words) if word in _REDIRECTIONS or word == "…"), len(words))
    yield from product(*(word.split("\0") for word in words[:ends]))
