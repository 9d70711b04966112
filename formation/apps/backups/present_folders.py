"""The host folders that a restore cannot provide, but that the connected node's machine may have, as on a moved disk.

An unmounted disk leaves a folder that is missing or empty, and a service must not start on that. Nothing records what a lost
folder had. So an empty one counts only if its name says that files merely pass through it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import PurePosixPath

from formation.api.apps import LIST_FOLDERS, OFFER_FOLDER
from formation.backup.folders.choice import MountedFolder
from formation.client.backups.folders import measure_folder, offered_paths
from formation.client.intents import Account
from formation.core.errors import FormationError, NotFoundError
from formation.core.share import folder_share_name

# `upload` and `downloads` are not among them, because some apps keep their whole library there.
_PASSAGE_NAME = re.compile(r"blackhole|cache|consume|drop|(ex|im)port|in(box|coming|complete|gest)|te?mp|transcodes?|watch")


def why_not_present(account: Account, folder: MountedFolder) -> str:
    """Say why the connected node should not offer a folder as it is; empty if it can. Nothing is changed."""
    path = PurePosixPath(folder.path)
    if folder_share_name(path) != folder.share:
        return "its path is not known"
    try:
        account.api.post(OFFER_FOLDER, body=_offer(account, folder) | {"is_preview": True})
    except NotFoundError:
        return "this machine does not have it"
    except FormationError as exc:
        return exc.message
    if folder.is_file or _PASSAGE_NAME.fullmatch(path.name.lower()):
        return ""
    if (whole := measure_folder(account, folder.node_id, path)) is None:
        return "this machine cannot read it"
    # An earlier restore may have created another app's folder inside it, whose files do not count.
    inner = [PurePosixPath(each) for each in offered_paths(account.api).values() if each.startswith(f"{path}/")]
    inner_bytes = sum(size.size_bytes for each in inner if (size := measure_folder(account, folder.node_id, each)))
    return "" if whole.size_bytes > inner_bytes or not whole.is_size_complete else "it has no files on this machine"


def offer_present(account: Account, folders: Iterable[MountedFolder]) -> None:
    """Offer these folders. Another app may have got write access to one since the plan, and keeps that."""
    for folder in folders:
        rows = account.api.fetch(LIST_FOLDERS)["folders"]
        offered = [row for row in rows if (row["account"], row["share"]) == (account.account_id, folder.share)]
        if not any(folder.is_read_only or not row["is_read_only"] for row in offered):
            account.api.post(OFFER_FOLDER, body=_offer(account, folder))


def _offer(account: Account, folder: MountedFolder) -> dict[str, object]:
    return {"path": folder.path, "account": account.account_id, "is_read_only": folder.is_read_only}
