"""What the owner calls the things whose names Formation generates. Pure, and quick to import.

The names in an account are short DNS labels, so Formation generates some. Code that builds a message converts each name with
these functions. Hints, commands and machine-readable fields keep the stored name.

| stored name | in a message |
|---|---|
| `shop--vm`, the app VM | `shop's VM` |
| `shop--drill` and `shop--rehearsal`, with their VMs | `the clone of shop`, `the clone of shop-db` |
| `shop--templat-xly7bj`, or any volume that ends in a digest | its origin: `./templates`, `pg_data` or `db:/var/lib/data` |
| `folder-…`, the share of a host folder | its path |
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping

from formation.core.model.workload.clone import drill_name, original_of, rehearsal_name

APP_VM_SUFFIX = "--vm"
APP_VM_SERVICE = "app-vm"
_GENERATED_VOLUME = re.compile(r"[a-z0-9-]+-[a-z2-7]{6}")
# The owner's name includes the noun.
_NOUNS = ("the VM ", "VM ", "the clone ", "")

Origins = Mapping[str, str]
"""What the owner calls each volume and host folder, by its stored name."""


def own_name(name: str) -> str:
    """Return what the owner calls a VM or an app."""
    app = name.removesuffix(APP_VM_SUFFIX)
    if original := original_of(app):
        return f"the clone of {original}"
    if app != name:
        return f"{app}'s VM"
    original = name.partition("--")[0]
    for clone in (drill_name(original), rehearsal_name(original)):
        if name.startswith(f"{clone}-"):
            return f"the clone of {original}{name.removeprefix(clone)}"
    return name


def vm_title(name: str) -> str:
    """Return `VM NAME`, or the owner's name for a generated one, which needs no noun."""
    return f"VM {name}" if own_name(name) == name else own_name(name)


def with_noun(noun: str, name: str) -> str:
    """Return `the NOUN NAME`, or the owner's name for a generated one, which needs no noun."""
    return f"the {noun} {name}" if own_name(name) == name else own_name(name)


def former_vm_title(name: str, state: str) -> str:
    """Return `the deleted VM NAME` or the like. The owner's name for a generated one has the state behind it."""
    return f"the {state} VM {name}" if own_name(name) == name else f"{own_name(name)} ({state})"


def clone_title(name: str) -> str:
    """Return `the clone NAME`, or `the clone of APP` for that of a drill or a rehearsal."""
    return own_name(name) if original_of(name) else f"the clone {name}"


def is_generated_volume(name: str) -> bool:
    """Whether a volume's name may end in a digest. Any other name is readable as it is."""
    return _GENERATED_VOLUME.fullmatch(name) is not None


def own_volume(name: str, origins: Origins) -> str:
    """Return what the owner calls a volume, for use after the noun. A name without a known origin stays."""
    if not is_generated_volume(name):
        return name
    return origins.get(name) or origins.get(ending_in_clones(name), name)


def own_volumes(names: Iterable[str], origins: Origins) -> str:
    """List volumes in a sentence that has no noun for them, where a path alone would suggest a directory of the host."""
    shown = (own_volume(name, origins) for name in names)
    return ", ".join(f"the volume of {each}" if each.startswith((".", "/")) else each for each in shown)


def ending_in_clones(name: str) -> str:
    """Return the part that the name of a clone's volume has in every clone, under which `Origins` has it."""
    return name[name.rfind("--") :]


def with_own_names(text: str, *, vms: Iterable[str] = (), volumes: Origins, folders: Origins) -> str:
    """Replace known names in a text that arrives finished. Never use this for a text that you build.

    Guests, older nodes and the rules of the replicated state write stored names, and so does code that cannot know the origins.
    The caller knows from a record what such a text is about, and passes exactly those names. A command must keep its stored
    names, so a volume is replaced only after its noun, and a VM only before the text's first command.

    Args:
      volumes: the result of `own_volume` for each volume.
      folders: the origin of each host folder's share.
    """
    for name, origin in volumes.items():
        text = _replace(_replace(text, f"volume {name}", f"volume {origin}"), f"disk {name}", f"disk {origin}")
    for name, origin in folders.items():
        text = _replace(_replace(text, f"the shared directory {name}", origin), name, origin)
    prose, program, command = text.partition("formation ")
    for name in (each for each in vms if each in prose and own_name(each) != each):
        prose = _replace(prose, f"app VM {name}", f"app VM of {own_name(name.removesuffix(APP_VM_SUFFIX))}")
        for noun in _NOUNS:
            prose = _replace(prose, noun + name, own_name(name))
    return prose + program + command


def _replace(text: str, old: str, new: str) -> str:
    """Replace whole words, but not in a longer name, an option, a path or quotes."""
    if old not in text:
        return text
    return re.sub(rf"""(?<![\w/.='"`-]){re.escape(old)}(?![\w/=-]|\.\w)""", lambda _: new, text)
