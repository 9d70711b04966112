"""Parses the runtime directives ENV, USER, EXPOSE, ENTRYPOINT, CMD and STOPSIGNAL. All functions raise FormfileError."""

from __future__ import annotations

import re
from collections.abc import Sequence

from formation.core.errors import UsageError
from formation.core.model.process import ENV_NAME, ENV_NAME_RULE
from formation.pack.formfile.checks import USERNAME, json_words
from formation.pack.formfile.directives import example, suggest
from formation.pack.formfile.env_value import escaped_value, value_parts
from formation.pack.formfile.lexer import Line, Place, Word, quoted_words
from formation.pack.formfile.options import read_options
from formation.pack.formfile.user import USER_FIELDS, check_user
from formation.pack.manifest import EnvVar, ExposedPort
from formation.pack.service_options import parse_signal

_ENV_KEY = re.compile(rf"^(?=.{{1,128}}$){ENV_NAME.pattern}$")
_PORT = re.compile(r"^([0-9]{1,5})(?:/(tcp|udp))?$")
# Shell syntax outside quotes, and inside double quotes.
_SHELL_BARE = re.compile(r"[;|&<>`]|\$[A-Za-z_{(0-9@*#?]")
_SHELL_QUOTED = re.compile(r"`|\$[A-Za-z_{(0-9@*#?]")


def read_env(line: Line) -> tuple[EnvVar, Place, tuple[str, ...]]:
    """Parse `ENV [--scope=SCOPE] KEY=value` into the variable, its position and its `value_parts`."""
    options, rest = read_options(line, {"--scope": "SCOPE"})
    scope = _scope(options["--scope"]) if "--scope" in options else "system"
    place = rest.rest_place
    key, equals, value = rest.rest.partition("=")
    if not equals:
        raise place.error("expected KEY=value", hint=example("ENV"))
    if not _ENV_KEY.match(key):
        raise place.error(f"expected a variable's name, found {key[:80]!r}", hint=ENV_NAME_RULE)
    value_place = place.after(len(key) + 1)
    if (escaped := escaped_value(value, value_place)) is not None:
        return EnvVar(scope, key, escaped), place, (escaped,)
    words = quoted_words(value, value_place)
    if len(words) > 1 or value[:1].isspace():
        at = words[1].place if len(words) > 1 else value_place
        hint = f"quote a value that contains spaces: ENV {key}='…'"
        if len(words) > 1 and _ENV_KEY.match(words[1].text.partition("=")[0]) and "=" in words[1].text:
            hint = f"write a line for each variable: ENV {words[1].text.partition('=')[0]}=…"
        raise at.error("expected the value to end here", hint=hint)
    parts = value_parts(value, value_place)
    return EnvVar(scope, key, "".join(parts)), place, parts


def _scope(word: Word) -> str:
    kind, _, who = word.text.partition(":")
    if word.text == "system" or (kind in ("user", "service") and USERNAME.match(who)):
        return word.text
    hint = suggest(kind, ("system", "user:NAME", "service:NAME")) if kind not in ("user", "service") else example("ENV")
    raise word.place.error(f"expected system, user:NAME or service:NAME, found {word.text[:60]!r}", hint=hint)


def read_user(line: Line) -> dict[str, Word]:
    """Parse and validate `USER field:value …`. The username is required."""
    values: dict[str, Word] = {}
    for word in line.quoted_words():
        separator = re.search(r"[:=]", word.text)
        if separator is None:
            raise word.place.error("expected field:value", hint=example("USER"))
        name, value = word.text[: separator.start()], word.text[separator.end() :]
        if name not in USER_FIELDS:
            raise word.place.error(f"expected a field of USER, found {name[:40]!r}", hint=suggest(name, USER_FIELDS))
        if name in values:
            raise word.place.error(f"expected {name} once in a USER", hint="separate several values by commas")
        values[name] = Word(text=value, place=word.place)
    username = values.get("username")
    if username is None:
        raise line.rest_place.error("expected a username in USER", hint=example("USER"))
    if not USERNAME.match(username.text):
        raise username.place.error(
            f"expected a username, found {username.text[:40]!r}",
            hint="use a-z, 0-9, _ and -, up to 32, not starting with a digit",
        )
    check_user(values)
    return values


def read_port(word: Word) -> ExposedPort:
    """Parse one port of EXPOSE."""
    match = _PORT.match(word.text)
    if match is None or int(match[1]) not in range(1, 65536):
        number, slash, transport = word.text.partition("/")
        hint = suggest(transport, ("tcp", "udp")) if slash and number.isdigit() else example("EXPOSE")
        raise word.place.error(f"expected a port from 1 to 65535, with /tcp or /udp, found {word.text[:40]!r}", hint=hint)
    return (int(match[1]), "udp" if match[2] == "udp" else "tcp")


def read_entrypoint(line: Line) -> tuple[str, ...]:
    """Parse ENTRYPOINT as a JSON array or shell-quoted words. Neither form is run by a shell."""
    words = _command_words(line)
    if not words or not words[0].text:
        raise line.rest_place.error("expected a program", hint=example("ENTRYPOINT"))
    if "=" in words[0].text:
        raise words[0].place.error(
            "expected a program, found a variable", hint="set variables with ENV --scope=service:NAME KEY=value"
        )
    return tuple(word.text for word in words)


def read_cmd(line: Line) -> tuple[str, ...]:
    """Parse CMD like ENTRYPOINT, except that the first word may be any argument, such as `--port=80`."""
    words = _command_words(line)
    if not words:
        raise line.rest_place.error("expected a program or arguments", hint=example("CMD"))
    return tuple(word.text for word in words)


def read_stop_signal(word: Word) -> int:
    """Return a signal's number, or raise FormfileError."""
    try:
        return parse_signal(word.text, what="STOPSIGNAL")
    except UsageError as exc:
        raise word.place.error(f"expected a signal, found {word.text[:40]!r}", hint=exc.hint) from exc


def _command_words(line: Line) -> Sequence[Word]:
    """Split the argument of ENTRYPOINT or CMD into words, rejecting shell syntax."""
    if line.rest.startswith("["):
        return json_words(line)
    words = line.quoted_words()
    _refuse_shell(line)
    return words


def _refuse_shell(line: Line) -> None:
    """Reject shell syntax such as `a && b` or `$PORT`, which the program would otherwise receive literally."""
    text, at, quote = line.rest, 0, ""
    while at < len(text):
        letter = text[at]
        found = None if quote == "'" else (_SHELL_QUOTED if quote else _SHELL_BARE).match(text, at)
        if found:
            raise line.rest_place.after(at).error(
                f"expected a program and its arguments, found the shell syntax {found[0][:1]!r}",
                hint='write ENTRYPOINT ["sh", "-c", "…"] to use a shell, or put literal text in \'…\'',
            )
        if letter == "\\" and quote != "'":
            at += 1
        elif letter in "'\"" and quote in ("", letter):
            quote = "" if quote else letter
        at += 1
