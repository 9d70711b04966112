"""Status warnings about peers that a recovery has left in another cluster."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from formation.api.node import Trouble
from formation.core.ids import NodeId
from formation.core.manifest import Manifest

_DOCS = "see Recover from a lost quorum in docs/reference/clusters.md"


def lineage_warnings(
    own: Manifest, foreign: Mapping[NodeId, Manifest], *, has_quorum: bool, name_of: Callable[[str], str]
) -> list[Trouble]:
    """Return one warning each for the peers in a successor, in an ancestor, and in a rival successor of this cluster."""
    later = sorted(name_of(peer) for peer, other in foreign.items() if own.network_id in other.ancestors)
    earlier = sorted(name_of(peer) for peer, other in foreign.items() if other.network_id in own.ancestors)
    rivals = sorted(
        name_of(peer)
        for peer, other in foreign.items()
        if other.mesh_id == own.mesh_id and own.network_id not in other.ancestors and other.network_id not in own.ancestors
    )
    warnings: list[Trouble] = []
    if later:
        command = f"formation cluster recover --follow {later[0]}" if has_quorum else "formation cluster recover"
        text = f"this cluster was replaced by a successor on {', '.join(later)}, which sees no changes made here"
        warnings.append({"text": text, "hint": f"if you agree to the recovery, run on this machine: {command}"})
    if earlier:
        text = f"still in the cluster from before the recovery: {', '.join(earlier)}"
        warnings.append({"text": text, "hint": "on each of those machines, run: formation cluster recover"})
    if rivals:
        text = f"the cluster was recovered twice, and a separate successor runs on {', '.join(rivals)}"
        warnings.append({"text": text, "hint": f"keep one of the two; {_DOCS}"})
    return warnings
