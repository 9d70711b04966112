"""Words the result of an update, for notifications, `status` and `app show`. Pure."""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass
from typing import TYPE_CHECKING

from msgspec.structs import replace

from formation.apps.planning.origins import text_about_app
from formation.apps.updates.machine import is_final
from formation.client.copies.lookup import time_text
from formation.core.units import format_names
from formation.core.workflows.update_history import Ending, Result, Stage, read_history

if TYPE_CHECKING:
    from formation.core.app import AppRecord
    from formation.core.model.workload.workflow import Workflow

_NAMED_COUNT_MAX = 3
# A notification is cut short, so what has happened to the data comes first.
_TEXTS = {
    Ending.AVAILABLE: "{app} has an update",
    Ending.UPDATED: "{app} was updated",
    Ending.HELD: "{app} was not updated, because it has had this version and was taken back",
    Ending.SKIPPED: "{app} was not updated",
    Ending.NOT_REHEARSED: "the update of {app} was not rehearsed, and therefore not applied",
    Ending.REJECTED: "the update of {app} failed before it reached the live app",
    Ending.UNDONE: "the update of {app} failed, and the old images and the old data are back",
    Ending.FAILED_LATER: "{app} fails since its update, and keeps its data, which may have new writes",
    Ending.INTERRUPTED: "the update of {app} was interrupted by a manual change, and its data was left as it was then",
    Ending.BROKEN: "the update of {app} failed, and it does not work with the old images and the old data either",
    Ending.HALTED: "{app} is stopped, because its update failed and its data could not be put back",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Message:
    """A result in words."""

    outcome: str
    text: str
    hint: str
    at_ms: int
    is_failure: bool


def last_result(workflow: Workflow, app: AppRecord) -> Message | None:
    """Return the last result of an app's updates, if there is one."""
    history = read_history(workflow)
    if (attempt := history.attempt) is not None and attempt.stage is Stage.WATCH:
        message = describe(workflow.app, replace(attempt.result, at_ms=attempt.since_ms))
    elif history.last is not None:
        message = describe(workflow.app, history.last)
    else:
        return None
    # An older node has recorded the cause with stored names.
    return dataclasses.replace(message, text=text_about_app(message.text, app))


def describe(app: str, result: Result) -> Message:
    """Word a result."""
    ending, text = result.ending, _TEXTS[result.ending].format(app=app)
    if result.has_other_data and ending in (Ending.UNDONE, Ending.BROKEN):
        text += ", but not in libraries, network shares and volumes that were added by hand"
    text += f" ({format_names(sorted(result.digests), count_max=_NAMED_COUNT_MAX)})"
    text += f": {result.cause}" if result.cause else ""
    text += f"; {result.checked}" if ending is Ending.UPDATED and result.checked else ""
    text += f"; it was not rehearsed: {result.why_unrehearsed}" if result.why_unrehearsed else ""
    if result.removes_for_good and ending in (Ending.UNDONE, Ending.BROKEN):
        text += "; a file that it has imported from there is only in the replaced data, which is kept (see formation disk list)"
    if result.has_state_folders and ending in (Ending.UNDONE, Ending.BROKEN):
        text += f"; files that were replaced in host folders are kept until you delete them (see formation app show {app})"
    return Message(outcome=ending.value, text=text, hint=_hint(app, result), at_ms=result.at_ms, is_failure=ending.is_failure)


def _hint(app: str, result: Result) -> str:
    match result.ending:
        case Ending.UPDATED:
            return ""
        case Ending.AVAILABLE | Ending.HELD:
            return f"{result.hint}; to apply it: formation app updates {app} --now".removeprefix("; ")
        case Ending.REJECTED | Ending.UNDONE if is_final(result):
            again = f"to try it once more and see its log: formation app updates {app} --now"
            return f"this version is not tried again; {result.hint or again}"
        case Ending.REJECTED:
            return "its images will be tried one by one"
        case Ending.NOT_REHEARSED:
            return f"{result.hint}; to update it anyway: formation app updates {app} --unrehearsed --now".removeprefix("; ")
        case Ending.FAILED_LATER | Ending.HALTED | Ending.INTERRUPTED if result.backup_ms:
            restore = f"formation app restore {app} --at {time_text(result.backup_ms)}"
            return f"see formation app logs {app}; to go back and give up all writes since the update: {restore}"
        case Ending.FAILED_LATER:
            return f"see formation app logs {app}; to go back: formation app rollback {app}"
        case Ending.BROKEN:
            return f"see formation app logs {app}"
        case Ending.HALTED | Ending.INTERRUPTED:
            return f"see formation app show {app}; formation up starts it again"
        case _:
            return f"{result.hint or f'see formation app show {app}'}; the update will be tried again"
