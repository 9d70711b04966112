"""Keeps the state in an app's host folders in its mirror (`core/spec/mirrors.py`), and writes it back.

The host reads and writes the folders, because only it can compare them fast enough for a short pause. The guest reads and
writes the mirror's file system, so the host never parses that. They talk in the messages of `agent volumes tree`.

Rules:
1. The folder is the live data. The mirror is written back only if its owner has restored it, or if another node wrote it.
2. Until then, no service with a folder starts, and nothing changes the mirror.
3. A folder's `Status` in the mirror says whether its files are complete. An incomplete copy is never written back.
4. Writing back deletes and overwrites nothing: what it replaces moves into a hidden directory of the folder.
5. A clone uses its mirror in place of the folders, and never updates it from them.

| module | runs in | purpose |
|---|---|---|
| `service`, `session`, `folders`, `notes` | the node | when to do what, and for which folders |
| `connection`, `guest_programs` | the node | the workers and the guest |
| `worker`, `remote`, `scan`, `databases`, `origin`, `updating`, `returning` | a folder's sandbox | the work on files |
"""
