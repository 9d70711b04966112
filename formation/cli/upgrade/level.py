"""The trial period of an upgrade: what waits for it, ending it, and whether the node can still go back."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence

from formation import __version__
from formation.api.node import FINISH_TRIAL_PERIOD, LIST_NODES, ShownNode
from formation.cli.framework.context import Cli
from formation.core.errors import ConflictError, NotFoundError, UnavailableError
from formation.core.files.formats import read_file
from formation.core.model.trial_period import (
    FILE_NAME,
    FINISH_COMMAND,
    TrialRecord,
    advertised_by,
    running_version,
    trial_period_of,
)
from formation.releases import features_between, release_of

# The voters record the level within a second or two of the last advertisement.
LEVEL_WAIT_S = 10.0
_POLL_S = 0.2


def describe_level(cli: Cli) -> None:
    """Print when the trial period ends, and which features wait for that or for older nodes."""
    nodes = cli.client.fetch(LIST_NODES)
    if periods := [period for node in nodes if (period := trial_period_of(advertised_by(node)))]:
        last = max(periods, key=lambda period: period.ends_on)
        cli.out.line(
            f"The trial period of version {last.version} ends on {last.ends_on}. Until then, you can undo the upgrade."
        )
    if waiting := features_between(_level(nodes), _newest(nodes)):
        reasons = ["the trial period"] if periods else []
        if older := [node["name"] for node in nodes if _is_older(node, nodes)]:
            reasons.append(f"the upgrade of {', '.join(older)}")
        cli.out.line(f"These features wait for {' and for '.join(reasons)}:")
        for feature in waiting:
            cli.out.line(f"  - {feature}")
    if periods:
        cli.out.line(f"To end it now: {FINISH_COMMAND}")


def finish_trial(cli: Cli) -> None:
    """End the trial period on all of the owner's machines, and name the machines that still hold the feature level.

    Raises:
      UnavailableError: the period goes on, or its end is not confirmed, on one of the owner's machines.
    """
    try:
        result = cli.client.post(FINISH_TRIAL_PERIOD, body={})
    except NotFoundError:
        cli.out.line("This node runs an older version, which has no trial period.")
        return
    nodes = _settled_nodes(cli, result["ended"])
    names = {node["node_id"]: node["name"] for node in nodes}
    if result["ended"]:
        cli.out.line(f"Ended the trial period on {', '.join(sorted(names.get(each, each) for each in result['ended']))}.")
    elif not result["failed"]:
        cli.out.line("None of your machines is in a trial period.")
    if holders := _holders(nodes, result["failed"]):
        cli.out.line(f"These machines hold the feature level at {_level(nodes)}:")
        for holder in holders:
            cli.out.line(f"  {holder}")
    elif level := nodes[0].get("feature_level") if nodes else "":
        cli.out.line(f"The feature level is {level}.")
    if result["failed"]:
        failures = "; ".join(f"{names.get(node_id, node_id)}: {why}" for node_id, why in sorted(result["failed"].items()))
        raise UnavailableError(
            f"cannot end the trial period on {failures}", hint="run the command again when formation status shows no problem"
        )


def check_way_back(cli: Cli, version: str) -> None:
    """Raise `ConflictError` if `version` can no longer open this machine's node. The node need not run.

    Raises:
      UnreadableFileError: the node's record of its trial period is damaged, or the caller may not read it.
    """
    path = cli.path("node.data_dir") / FILE_NAME
    record = read_file(path, TrialRecord, fix="start the node, which writes the file again")
    # Without the file, no version that can change the data for good has ever run here.
    if record is None or release_of(version) >= release_of(record.oldest):
        return
    if record.served_s is None:
        cause = f"this node is not in a trial period, and its data may need version {record.oldest} or later"
    else:
        cause = f"this node's data needs version {record.oldest} or later"
    raise ConflictError(
        f"cannot go back to version {version}: {cause}",
        hint=f"keep version {record.version}, or upgrade to a later one; formation bugreport helps to report a fault",
    )


def _level(nodes: Sequence[ShownNode]) -> str:
    """Return the newest release whose features the cluster can use."""
    versions = (max(advertised_by(node), node.get("feature_level", ""), key=release_of) for node in nodes)
    return min(versions, key=release_of, default=__version__).partition("+")[0]


def _newest(nodes: Sequence[ShownNode]) -> str:
    return max((running_version(node["version"]) for node in nodes), key=release_of, default=__version__)


def _is_older(node: ShownNode, nodes: Sequence[ShownNode]) -> bool:
    return bool(features_between(running_version(node["version"]), _newest(nodes)))


def _holders(nodes: Sequence[ShownNode], failed: Mapping[str, str]) -> list[str]:
    holders = []
    for node in nodes:
        if _is_older(node, nodes):
            holders.append(f"{node['name']} runs version {running_version(node['version'])}; upgrade it")
        elif period := trial_period_of(advertised_by(node)):
            fix = "" if node["node_id"] in failed else f"; its owner can end that with {FINISH_COMMAND}"
            holders.append(f"{node['name']} is in its trial period until {period.ends_on}{fix}")
    return holders


def _settled_nodes(cli: Cli, ended: Sequence[str]) -> list[ShownNode]:
    """Return the nodes once the list shows the ended periods, and the level that follows from them."""
    deadline_s = time.monotonic() + LEVEL_WAIT_S
    while True:
        nodes = cli.client.fetch(LIST_NODES)
        is_stale = any(node["node_id"] in ended and trial_period_of(advertised_by(node)) for node in nodes)
        is_rising = bool(ended) and any(features_between(node.get("feature_level", ""), _level(nodes)) for node in nodes)
        if not (is_stale or is_rising) or time.monotonic() > deadline_s:
            return nodes
        time.sleep(_POLL_S)
