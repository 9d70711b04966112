"""Parses the value of ENV into literal text and references to variables."""

from __future__ import annotations

import re

from formation.core.model.process import SHELL_NAME
from formation.pack.formfile.lexer import Place, quoted_words

_REFERENCE = rf"\${SHELL_NAME.pattern}|\$\{{{SHELL_NAME.pattern}\}}"
_IN_DOUBLE_QUOTES = re.compile(rf"\\.|(?P<reference>{_REFERENCE})")
_TOKEN = re.compile(rf"""\\.|'[^']*'|(?P<quoted>"(?:\\.|[^"\\])*")|(?P<reference>{_REFERENCE})""")
_ESCAPED_VALUE = re.compile(r"\$'((?:\\.|[^'\\])*)'")
_ESCAPES = {"n": "\n", "r": "\r", "t": "\t", "\\": "\\", "'": "'", '"': '"'}
# A Formfile cannot contain this character.
_MARK = "\0"


def escaped_value(text: str, place: Place) -> str | None:
    r"""The value of `$'one\ntwo'`, as in a shell; None if the text has another form.

    Raises:
      FormfileError: an unknown escape.
    """
    whole = _ESCAPED_VALUE.fullmatch(text)
    if whole is None:
        return None

    def unescape(match: re.Match[str]) -> str:
        if match[1] not in _ESCAPES:
            raise place.after(whole.start(1) + match.start()).error(
                f"expected a known escape, found {match[0]}", hint=r"write \n, \r, \t, \' or \\"
            )
        return _ESCAPES[match[1]]

    return re.sub(r"\\(.)", unescape, whole[1])


def value_parts(text: str, place: Place) -> tuple[str, ...]:
    """Split a valid shell word into alternating literal text and variable references, starting with text.

    As in a shell, a `$` in single quotes or after a backslash is literal.
    """
    words = quoted_words(_TOKEN.sub(_mark_references, text), place)
    return tuple(words[0].text.split(_MARK)) if words else ("",)


def _mark_references(match: re.Match[str]) -> str:
    if match.lastgroup == "quoted":
        return _IN_DOUBLE_QUOTES.sub(_mark_references, match[0])
    return f"{_MARK}{match[0]}{_MARK}" if match.lastgroup == "reference" else match[0]
