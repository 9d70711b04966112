"""Apps: groups of services that are deployed together from a Compose file. See docs/reference/apps.md.

This code changes an app through the HTTP API, with its owner's rights. So the same code runs in the command line and, as a
workflow, in a node. Each package imports only those before it:

- `planning` is pure. It finds the steps from what exists to a release.
- `engine` carries out steps, releases and workflows.
- `access`, `backups`, `clones`, `drills`, `updates` and `status` are the features on top of it.
- `deploy` and `from_docker` read the owner's files or use their Docker, so they never run in a node.
"""
