"""The entries at the top of a host folder that are not its data."""

STAGING = ".formation-restore"
"""The directory into which the restore of a library fetches files."""
REPLACED = ".formation-replaced"
"""The directory that keeps the files which a restore or an undo has replaced."""
NOT_DATA = (STAGING, REPLACED, "lost+found")
"""These are neither backed up nor replaced."""
