"""Resolves the keys with which a service uses the namespaces or the mounts of another."""

from __future__ import annotations

from collections.abc import Mapping

from formation.compose.load.model import Node
from formation.compose.mapping.draft import REFERENCE_PREFIXES, Draft
from formation.compose.mapping.key_check import removal_hint

NAMESPACE_FIELDS = {"network_mode": "network_of", "pid": "pid_of", "ipc": "ipc_of"}


def resolve_references(drafts: Mapping[str, Draft]) -> None:
    """Set each service's `namespaces` and `volumes_from`, following chains to their ends."""
    for draft in drafts.values():
        _read_references(draft, drafts)
    done: set[Draft] = set()

    def follow(draft: Draft) -> None:
        if draft in done:
            return
        done.add(draft)
        for other in draft.implied_dependencies.values():
            follow(other)
        draft.namespaces = {key: other.namespaces.get(key, other) for key, other in draft.namespaces.items()}
        lenders: dict[Draft, bool] = {}
        for other, is_read_only in draft.volumes_from:
            lenders |= {each: is_read_only or only_reads for each, only_reads in (*other.volumes_from, (other, False))}
        draft.volumes_from = list(lenders.items())

    for draft in drafts.values():
        follow(draft)


def start_after(draft: Draft, other: Draft, drafts: Mapping[str, Draft]) -> bool:
    """Make a service depend on another, unless that closes a cycle. Return whether it does."""
    awaited = [other.name]
    for name in awaited:
        awaited += [each for each in dependencies_of(drafts[name], drafts) if each not in awaited]
    draft.findings.spend(draft.node.location, count=len(awaited))
    if draft.name not in awaited:
        draft.implied_dependencies[other.name] = other
    return draft.name not in awaited


def dependencies_of(draft: Draft, drafts: Mapping[str, Draft]) -> list[str]:
    """Return those of `drafts` that start before a service."""
    return [name for name in drafts if draft.node.get("depends_on", name) or name in draft.implied_dependencies]


def _read_references(draft: Draft, drafts: Mapping[str, Draft]) -> None:
    for key in NAMESPACE_FIELDS:
        text = draft.node.value_at(key, default="")
        if text.startswith(REFERENCE_PREFIXES) and (other := _find(draft, key, draft.at(key), text, drafts)):
            draft.namespaces[key] = other
    for node in draft.at("volumes_from").elements:
        text = node.value.removesuffix(":rw").removesuffix(":ro")
        if other := _find(draft, "volumes_from", node, text, drafts):
            draft.volumes_from.append((other, node.value.endswith(":ro")))


def _find(draft: Draft, key: str, node: Node, text: str, drafts: Mapping[str, Draft]) -> Draft | None:
    other = drafts.get(text.removeprefix("service:"))
    if text.startswith("container:"):
        other = next((each for each in drafts.values() if text.removeprefix("container:") in _container_names(each)), None)
    if other is None and key == "network_mode" and text.startswith("container:"):
        # Without the key, a service that is meant to be behind a VPN would run without one.
        message = f"{key}: {text[:80]} is not an active service of this app, and another app's network cannot be joined"
        draft.error(node, message, "make the two projects one, as with `include:` in one file, and write `service:NAME`")
    elif other is None:
        draft.error(node, f"{key}: {text[:80]} is not an active service of this app", removal_hint(key))
    elif not start_after(draft, other, drafts):
        draft.error(node, f"{key}: {other.name} must start first, but depends on {draft.name}", "remove that dependency")
        return None
    return other


def _container_names(draft: Draft) -> list[str]:
    generated = (separator.join((draft.project.name, draft.name, "1")) for separator in "-_")
    return [draft.node.value_at("container_name", default=""), *generated]
