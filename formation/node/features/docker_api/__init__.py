"""The read-only Docker Engine API that a *reader*, a container with a Docker socket, gets from its node.

| module | purpose |
|---|---|
| `visibility` | pure: which services a reader may see |
| `readers`, `sharing` | find this node's readers; give labels and logs to the readers on any node |
| `session` | serves one reader. A node without readers does not import it, or the modules below |
| `relay`, `connection` | the socket's connections, and HTTP on each of them |
| `inventory`, `labels` | keep what a reader sees current |
| `api` | the operations |
| `listing`, `documents`, `events`, `query`, `log_frames` | pure: from records to containers, and Docker's formats |

Source: Docker Engine API 1.45 (`api/swagger.yaml` of Moby 26).
"""
