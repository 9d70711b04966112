"""Compiles one gitignore pattern with pathspec.

Two things are added to pathspec. It lacks git's POSIX classes and escapes in `[…]`, so sets are translated here. Its regular
expressions can backtrack exponentially, and a node applies ignore files that users upload, so wildcards are made atomic.
"""

from __future__ import annotations

import re

# POSIX character classes in the C locale, as git has them.
_CLASSES = {
    "alnum": "a-zA-Z0-9",
    "alpha": "a-zA-Z",
    "blank": r" \t",
    "cntrl": r"\x00-\x1f\x7f",
    "digit": "0-9",
    "graph": "!-~",
    "lower": "a-z",
    "print": " -~",
    "punct": r"!-/:-@\[-`{-~",
    "space": r" \t\n\r\f\v",
    "upper": "A-Z",
    "xdigit": "0-9a-fA-F",
}
# `plain` has no set. It takes the rest of the pattern after an unclosed `[`, so that no search for a `]` is repeated.
_SET = re.compile(r"\\[^/]|\[(?P<negated>[!^])?+(?P<set>\]?+(?:\[:[a-z]+:\]|\\.|[^\]\\])*+)\]|(?P<plain>\\|\[.*)")
_ESCAPED_OR_LITERAL = re.compile(r"\\([^/])|([\\\[])")
_SET_ITEM = re.compile(r"\[:(?P<name>[a-z]+):\]|\\?(?P<low>.)(?:-\\?(?P<high>.))?")
# Takes the place of a set while pathspec translates the pattern. An ignore file cannot contain it.
_SET_MARK = "\0"
# How pathspec translates `*`, a leading `**/`, and an inner `/**`.
_STAR, _LEADING_GLOBSTAR, _GLOBSTAR = "[^/]*", "^(?:.+/)?", "(?:/.+)?"


def compile_pattern(glob: str) -> re.Pattern[str]:
    """Return an expression that matches `/PATH` for a file or `/PATH/` for a directory, but not a directory's content.

    Raises:
      ValueError: the pattern is invalid. `glob` must not have the `!` of an exception.
    """
    # Imported here because most commands read no ignore file.
    from pathspec.patterns.gitignore.spec import GitIgnoreSpecPattern

    sets: list[str] = []

    def mark_set(match: re.Match[str]) -> str:
        if match["plain"]:
            return _ESCAPED_OR_LITERAL.sub(r"\\\1\2", match[0])
        if match["set"] is None:
            return match[0]
        sets.append(_character_set(match["set"], is_negated=bool(match["negated"])))
        return _SET_MARK

    # pathspec's shortcuts for a final `**` and a lone `*` do not match exactly one path, so both are spelled out.
    glob = re.sub(r"(?<![^/])\*\*+(?![^/])", "**", _SET.sub(mark_set, glob))
    glob = re.sub(r"(?<![^/])\*\*(?=/?$)", "**/*", glob)
    glob = re.sub(r"(?<![^/])\*(?![^/])", "?*", glob)
    regex, _ = GitIgnoreSpecPattern.pattern_to_regex(re.sub(r"^[#!]", r"\\\g<0>", glob))
    if regex is None:
        raise ValueError("it can match nothing")
    remaining = iter(sets)
    return re.compile(re.sub(_SET_MARK, lambda _: next(remaining), _without_backtracking(regex)))


def _without_backtracking(regex: str) -> str:
    """Commit to the first match of the text after each wildcard, as fnmatch does. This does not change what matches."""
    rooted = (
        regex.replace(_LEADING_GLOBSTAR, "^" + _GLOBSTAR + "/") if regex.startswith(_LEADING_GLOBSTAR) else "^/" + regex[1:]
    )
    blocks = []
    for block in (rooted.replace(_GLOBSTAR, "(?=/)" + _GLOBSTAR) + r"\Z").split(_GLOBSTAR):
        first, *rest = block.split(_STAR)
        blocks.append(first + "".join(f"(?>[^/]*?{piece})" for piece in rest))
    return blocks[0] + "".join(f"(?>(?:/[^/]++)*?{block})" for block in blocks[1:])


def _character_set(text: str, *, is_negated: bool) -> str:
    items = []
    for item in _SET_ITEM.finditer(text):
        if item["name"] is None:
            items.append(f"\\U{ord(item['low']):08x}-\\U{ord(max(item['low'], item['high'] or '')):08x}")
        elif item["name"] in _CLASSES:
            items.append(_CLASSES[item["name"]])
        else:
            raise ValueError(f"unknown character class {item['name']}")
    return f"(?!/)[{'^' if is_negated else ''}{''.join(items)}]"
