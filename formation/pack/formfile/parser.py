"""The Formfile parser. It is strict and never ignores input silently.

Each line has one directive. A line that starts with `#` is a comment. A space and a backslash continue a line.

    NAME word                                     a DNS label; required
    DESCRIPTION text
    FROM base                                     scratch, busybox, debian:bookworm, image:…, oci:…; see `parse_base`
    RUN [--network] command                       runs with /bin/sh as root in /; offline without --network
    INSTALL package[=version] …                   Debian packages
    COPY [--chown=USER:GROUP] [--chmod=MODE] source target
    ENV [--scope=system|user:NAME|service:NAME] KEY=value
    USER field:value …
    VCPU n · MEMORY size · DISK size · GPU model[:n]
    WORKDIR path · EXPOSE port[/tcp|/udp] … · ENTRYPOINT program … · CMD argument … · STOPSIGNAL signal · HEALTHCHECK …

Errors are FormfileErrors of the form `path:line:column: expected …`. The parser does no I/O; the builder reports errors that
depend on files or bases, using the positions recorded here. Passwords are hashed here and not kept in clear text.
"""

from __future__ import annotations

from formation.core.files.text_file import decode_text, error_position
from formation.core.units import KIB
from formation.pack.formfile.builder import Draft
from formation.pack.formfile.lexer import FormfileError as FormfileError
from formation.pack.formfile.lexer import Place, joined_lines, raw_lines, read_line
from formation.pack.formfile.model import Formfile

# The longest known Formfile has 300 lines.
FORMFILE_SIZE_MAX_BYTES = 256 * KIB
# One screen of errors.
MISTAKE_COUNT_MAX = 20


def decode_formfile(data: bytes, *, path: str) -> str:
    """Decode a Formfile, or raise FormfileError if it is too large or its encoding is invalid."""
    if len(data) > FORMFILE_SIZE_MAX_BYTES:
        raise _too_large(path)
    try:
        return decode_text(data)
    except UnicodeDecodeError as exc:
        line, column = error_position(exc)
        place = Place(path=path, line=line, column=column)
        raise place.error("expected UTF-8 text", hint="save the file as UTF-8") from exc


def parse_formfile(text: str, *, path: str) -> Formfile:
    """Parse a Formfile, or raise FormfileError for its first error. `path` is used only in messages."""
    formfile, mistakes = check_formfile(text, path=path, mistake_count_max=1)
    if formfile is None:
        raise mistakes[0]
    return formfile


def check_formfile(
    text: str, *, path: str, mistake_count_max: int = MISTAKE_COUNT_MAX
) -> tuple[Formfile | None, tuple[FormfileError, ...]]:
    """Return (Formfile, ()), or (None, errors) with at most one error per line."""
    if len(text) > FORMFILE_SIZE_MAX_BYTES:
        return None, (_too_large(path),)
    draft = Draft(path)
    mistakes: list[FormfileError] = []
    for raw in joined_lines(raw_lines(text)):
        try:
            line = read_line(path, raw)
            if line is not None:
                draft.add(line)
        except FormfileError as exc:
            mistakes.append(exc)
            if len(mistakes) >= mistake_count_max:
                return None, tuple(mistakes)
    mistakes = sorted(mistakes + draft.missing(), key=lambda mistake: (mistake.place.line, mistake.place.column))
    return (None, tuple(mistakes[:mistake_count_max])) if mistakes else (draft.finish(), ())


def _too_large(path: str) -> FormfileError:
    expected = f"expected at most {FORMFILE_SIZE_MAX_BYTES} bytes, found more"
    return Place(path=path, line=1, column=1).error(expected, hint="check that this file is a Formfile")
