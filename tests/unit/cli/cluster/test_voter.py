"""The command line signs only the change that the operator asked for."""

from __future__ import annotations

import base64
from types import SimpleNamespace
from typing import Any

import pytest

from formation.cli.cluster.voter import _name_admitted
from formation.client.voters import _checked
from formation.core.codec import encode
from formation.core.errors import ConflictError
from formation.core.event.state import Seat
from formation.core.event.voters import Motion
from formation.core.ids import node_id_of

E, F = (Seat(name, name.encode() * 32, ("/a",)) for name in "ef")


def shown(*, told: tuple[Seat, ...] | None = None, **fields: Any) -> dict[str, Any]:
    """Return a node's description of a motion. `told` are the new voters that it admits to."""
    plain = {"add": (E,), "remove": (), "is_dismissal": False, "is_forced": False, "is_withdrawn": False, "height": 1}
    motion = Motion(**plain | fields)
    return {
        "motion": base64.b64encode(encode(motion)).decode(),
        "add": [{"node_id": node_id_of(seat.public_key)} for seat in told or motion.add],
        "remove": [{"node_id": node_id_of(key)} for key in motion.remove],
        "is_dismissal": motion.is_dismissal,
    }


@pytest.mark.parametrize("text", ["e", node_id_of(E.public_key), f"e={node_id_of(E.public_key)}@/a"])
def test_the_requested_motion_is_signed(text: str) -> None:
    assert base64.b64encode(_checked({"action": "propose", "add": [text]}, shown())).decode() == shown()["motion"]


@pytest.mark.parametrize(
    ("text", "answer"),
    [
        ("e", shown(add=(F,), told=(E,))),
        ("e", shown(add=(E, F))),
        ("e", shown(remove=(F.public_key,))),
        ("e", shown(is_forced=True)),
        ("e", shown(is_withdrawn=True)),
        (node_id_of(E.public_key), shown(add=(F,))),
    ],
)
def test_any_other_motion_is_refused(text: str, answer: dict[str, Any]) -> None:
    with pytest.raises(ConflictError, match="different change"):
        _checked({"action": "propose", "add": [text]}, answer)


def test_a_dismissal_names_the_nodes_that_the_voter_admitted() -> None:
    def voters(seats: str, **admitted: str) -> dict[str, Any]:
        rows = [{"node_id": node, "name": node, "by": by, "by_id": by} for node, by in admitted.items()]
        return {"seats": [{"node_id": seat} for seat in seats], "admitted": rows}

    warnings: list[str] = []
    cli: Any = SimpleNamespace(out=SimpleNamespace(warn=warnings.append))
    staying = {"a": "b", "busy": "b", "other": "a"}
    _name_admitted(cli, voters("a", **staying), before=voters("ab", b="b", idle="b", **staying))
    assert [text.partition(": ")[2] for text in warnings] == ["formation voter admit idle", "formation voter dismiss busy"]
