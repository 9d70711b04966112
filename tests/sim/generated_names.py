"""Finds the generated names in a text for people, which may have them only in commands and hints."""

import re

GENERATED = re.compile(r"\S*\w--\w\S*|shop-(?:postgres|web)-[a-z2-7]{6}|folder-[0-9a-f]+")
# These print records, whose fields have the stored names.
LISTINGS = {"api", "config", "inspect", "list", "ls", "ps", "show", "-o", "-q"}


def leaks(text):
    return GENERATED.findall(re.sub(r"formation [a-z].*", "", text))


def check_command(words, out, err):
    """Fail if a command has printed a generated name that the user has not typed."""
    text = err if LISTINGS.intersection(words) else out + err
    found = leaks(re.sub(r"(?m)^Hint: .*", "", text))
    found = [name for name in found if name.strip(".,:;'()") not in words]
    assert not found, f"{' '.join(words)} prints {found}:\n{text}"
