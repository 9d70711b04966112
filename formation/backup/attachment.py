"""What a point stores beside the disks, so that the point and its image are the whole VM.

Backups outlive releases. Fields are therefore stored by name, and one that a later release adds takes its default. The
replicated state's strict decoding would reject such a record.
"""

from __future__ import annotations

from typing import Any

import msgspec

from formation.core import codec
from formation.core.errors import DecodeError
from formation.core.spec import VmSpec

ATTACHMENT_FORMAT = 1


class Attachment(msgspec.Struct, frozen=True):
    """A VM's definition. The runner wrote it, so validate the spec like any request before using it."""

    spec: VmSpec
    secrets: bytes
    """The VM's secrets in the clear; empty if it has none."""

    def __repr__(self) -> str:
        return f"Attachment(name={self.spec.name!r})"


def encode_attachment(attachment: Attachment) -> bytes:
    """Return the same bytes for equal attachments, so that an idle VM writes no point."""
    return codec.encode({"format": ATTACHMENT_FORMAT, "spec": attachment.spec, "secrets": attachment.secrets})


def decode_attachment(data: bytes) -> Attachment:
    """Parse an attachment of this or an earlier release, or raise `DecodeError`."""
    fields = codec.decode(data, dict[str, Any], what="backup attachment")
    hint = "if a newer version wrote the backup, upgrade Formation"
    if fields.get("format") != ATTACHMENT_FORMAT:
        raise DecodeError("backup attachment: unknown format", hint=hint)
    try:
        return msgspec.convert(fields, Attachment, builtin_types=codec.NATIVE)
    except msgspec.ValidationError as exc:
        raise DecodeError(f"backup attachment: {exc}", hint=hint) from exc
