"""Gives a project's files to the nodes, and gets them back."""

from __future__ import annotations

from base64 import b64decode
from collections.abc import Iterable, Sequence
from contextlib import suppress

from formation.api.accounts import GET_ACCOUNT
from formation.api.apps import GET_PROJECT
from formation.apps.engine.records import get_app
from formation.apps.engine.session import AppSession
from formation.apps.project.contents import KeptProject, open_project, seal_project
from formation.backup.target.record import AppBackup
from formation.client.vm_request import nodes_older_than
from formation.client.vms.private import send_secrets
from formation.core.app import AppRecord, AppRelease, release_in_use
from formation.core.crypto.keys import KeyPair
from formation.core.crypto.sealed_box import unseal
from formation.core.errors import DecodeError, DeniedError, FormationError, NotFoundError
from formation.core.event.apps import AppProjectKept
from formation.core.model.secret import parse_secrets
from formation.releases import Capability


def store_project(session: AppSession, project: KeptProject) -> str:
    """Upload a project, and return its digest; empty if a node is too old. It expires unless a release names it in an hour."""
    if nodes_older_than(Capability.PROJECT_FILES.since, session.nodes()):
        return ""
    # The signer may be a delegate.
    account = session.api.fetch(GET_ACCOUNT, session.owner)
    keys = (account["key"], account["recovery_key"], session.signer.key.public_key.hex())
    recipients = [bytes.fromhex(each) for each in dict.fromkeys(keys) if each]
    return send_secrets(session.api, seal_project(project, session.owner, session.signer.key, recipients))


def find_release(session: AppSession, number: int | None) -> AppRelease:
    """Return the release with this number, by default the one in use. Raises `NotFoundError` unless it has kept its files."""
    name = session.name
    if (app := get_app(session.api, session.owner, name)) is None:
        raise NotFoundError(f"there is no app named {name[:64]!r}", hint="formation app list")
    number = release_in_use(app.releases).number if number is None else number
    if (release := next((each for each in app.releases if each.number == number), None)) is None:
        raise NotFoundError(f"{name} has no release {number}", hint=f"formation app history {name}")
    if not release.project:
        hint = f"formation up keeps them once all nodes have version {Capability.PROJECT_FILES.since} and no trial period"
        if others := [each.number for each in app.releases if each.project]:
            hint = f"release {others[-1]} has them; add --release {others[-1]}"
        raise NotFoundError(f"release {number} of {name} has not kept its files", hint=hint)
    return release


def fetch_project(session: AppSession, release: AppRelease, other_keys: Sequence[KeyPair] = ()) -> KeptProject:
    """Return the files that a release has kept."""
    assert release.project
    shown = session.api.fetch(GET_PROJECT, session.name, query={"owner": session.owner, "release": str(release.number)})
    return _open_boxes(map(b64decode, shown["boxes"]), release.project, [session.signer.key, *other_keys])


def present_project(session: AppSession, app: AppRecord) -> KeptProject | None:
    """Return the files of the release in use, if it has kept them."""
    release = release_in_use(app.releases)
    return fetch_project(session, release) if release.project else None


def saved_project(backup: AppBackup, keys: Sequence[KeyPair]) -> KeptProject | None:
    """Return the files in a backup at a target, if it has any."""
    digest = backup.release.project
    return _open_boxes(backup.secrets[digest], digest, keys) if digest and digest in backup.secrets else None


def _open_boxes(boxes: Iterable[bytes], digest: str, keys: Sequence[KeyPair]) -> KeptProject:
    """Decrypt a project in the form in which nodes and backups have it: a sealed box for each of the owner's keys."""
    for box in boxes:
        for key in keys:
            with suppress(DecodeError):
                return open_project(parse_secrets(unseal(box, key), digest=digest), keys)
    raise DeniedError("this key does not open the project's files, or they are damaged", hint="use the owner's key")


def reseal_projects(session: AppSession, releases: Sequence[AppRelease], other_keys: Sequence[KeyPair]) -> bool:
    """Encrypt the files of an app's releases for the account's present keys, and return whether all could be opened."""
    is_complete = True
    for release in (each for each in releases if each.project):
        try:
            digest = store_project(session, fetch_project(session, release, other_keys))
            if digest not in ("", release.project):
                session.submit(AppProjectKept(name=session.name, number=release.number, project=digest), session.owner)
        except FormationError:
            is_complete = False
    return is_complete
