"""An invitation admits one node, once, and only while it is valid."""

from __future__ import annotations

import msgspec
import pytest

from formation.core.event import InvitationIssued, InvitationRedeemed, InvitationRevoked, NodeDismissed
from formation.core.event.invitation import LIFETIME_MAX_MS, issue_statement, redeem_statement
from formation.core.ids import NetworkId, account_id_of, node_id_of
from formation.state.consensus.membership import CommitteeState
from formation.state.machine.apply import State
from formation.state.machine.cluster.invitations import ISSUED_COUNT_MAX, KEPT_MS
from formation.state.view import View
from tests.unit.state.machine.test_addresses import Cluster
from tests.unit.state.machine.test_apply import word
from tests.unit.state.replicas import KEYS, NETWORK_ID, NOW_MS, USERS, key_of, node_id, seats, signer, verify
from tests.unit.state.test_view import NothingObserved

KEY, OTHER_KEY = key_of("invitation"), key_of("another invitation")
HOUR_MS = 3_600_000
EXPIRES_MS = NOW_MS + HOUR_MS


def new_state(**options) -> State:
    return State(CommitteeState(seats(4)), genesis_hash=NETWORK_ID, verify=verify, **options)


@pytest.fixture
def cluster() -> Cluster:
    made = Cluster()
    made.state = new_state(read_item=made.tree.get)
    made.reads = View(made.state, NothingObserved())
    made.height()
    return made


def issue(key: bytes = KEY, *, author: int = 1, signed_for: int = 1, expires_ms: int = EXPIRES_MS, by: bytes = USERS[0]):
    statement = issue_statement(NETWORK_ID, invitation=key, issuer=node_id(signed_for), expires_ms=expires_ms, is_voter=True)
    event = InvitationIssued(
        expires_ms=expires_ms, is_voter=True, account=account_id_of(USERS[0]), signature=signer(by)(statement)
    )
    return word(event, key.hex(), author=author)


def redeem(node: int = 4, key: bytes = KEY, *, name: str = "attic", network_id: NetworkId = NETWORK_ID):
    signature = signer(key)(redeem_statement(network_id, node_id=node_id(node), name=name))
    return word(InvitationRedeemed(invitation=key, name=name, signature=signature), node_id(node), author=2)


def test_a_redemption_through_any_member_admits_in_the_issuers_name(cluster: Cluster) -> None:
    assert cluster.height(issue(), redeem()) == ["", ""]
    joined = cluster.reads.invitation_of(node_id(4))
    assert joined is not None
    assert (joined.issuer, joined.account, joined.is_voter) == (node_id(1), account_id_of(USERS[0]), True)
    assert cluster.state.host_of(KEYS[4]) == node_id(1)


def test_of_two_racing_machines_only_the_first_joins(cluster: Cluster) -> None:
    assert cluster.height(issue(), redeem(4), redeem(5, name="barn")) == ["", "", "the invitation is used"]
    assert not cluster.reads.may_write(node_id(5))


def test_a_seen_redemption_cannot_be_stolen(cluster: Cluster) -> None:
    seen = redeem().event
    assert isinstance(seen, InvitationRedeemed)
    stolen = [word(seen, node_id(5)), word(msgspec.structs.replace(seen, name="barn"), node_id(4))]
    voids = cluster.height(issue(), *stolen, redeem(network_id=NetworkId(bytes(32))), redeem())
    assert voids == ["", *["the invitation's key did not sign the redemption"] * 3, ""]


def test_expiry_counts_although_the_cluster_was_idle(cluster: Cluster) -> None:
    cluster.height(issue())
    assert cluster.height(redeem(), after_ms=HOUR_MS) == ["the invitation is expired"]


def test_any_voter_revokes_and_the_request_cannot_be_issued_again(cluster: Cluster) -> None:
    revoke = word(InvitationRevoked(), KEY.hex(), author=3)
    voids = cluster.height(issue(), word(InvitationRevoked(), KEY.hex(), author=4), revoke, issue(), redeem())
    assert voids == ["", "not a voter", "", "the invitation already exists", "the invitation is revoked"]


def test_an_invitation_ends_with_its_issuers_vote(cluster: Cluster) -> None:
    cluster.height(issue())
    cluster.state.ban(KEYS[1], b"")
    assert cluster.height(redeem()) == ["the invitation is orphaned"]


def test_an_issuer_cannot_claim_an_account_or_take_over_its_request(cluster: Cluster) -> None:
    assert cluster.height(issue(by=USERS[1]), issue(author=2)) == ["the account's current key did not sign the request"] * 2
    assert cluster.height(issue(author=4, signed_for=4)) == ["not a voter"]
    assert cluster.height(issue(expires_ms=EXPIRES_MS + LIFETIME_MAX_MS)) == ["the invitation expires too late"]


def test_a_taken_name_or_an_existing_member_does_not_use_the_invitation(cluster: Cluster) -> None:
    cluster.height(issue(OTHER_KEY), redeem(5, OTHER_KEY, name="barn"), issue())
    assert cluster.height(redeem(name="n0"), redeem(name="barn")) == ["another member has this name"] * 2
    assert cluster.height(redeem(5), redeem(0)) == ["the node is already a member"] * 2
    cluster.advertise(5)
    assert cluster.height(redeem(name="n5"), redeem(name="barn")) == ["another member has this name", ""]


def test_dismissal_frees_the_name_but_not_the_invitation(cluster: Cluster) -> None:
    cluster.height(issue(), issue(OTHER_KEY), redeem(), word(NodeDismissed(), node_id(4)))
    assert cluster.reads.invitation_of(node_id(4)) is None
    assert cluster.height(redeem(), redeem(5, OTHER_KEY)) == ["the invitation is used", ""]


def test_invitations_wait_for_older_members_but_not_for_unstarted_ones(cluster: Cluster) -> None:
    cluster.advertise(3, "0.1.0")
    assert cluster.height(issue()) == ["not all members run version 0.2.0"]
    assert not any(section == "invitation" for section, _ in cluster.items())
    cluster.advertise(3)
    assert cluster.height(issue(), redeem(), issue(OTHER_KEY)) == ["", "", ""]


def test_a_voter_fills_only_its_own_share_until_it_expires(cluster: Cluster) -> None:
    assert not any(cluster.apply(*(issue(key_of(str(index))) for index in range(ISSUED_COUNT_MAX))))
    full, other = cluster.height(issue(), issue(OTHER_KEY, author=2, signed_for=2))
    assert ("limit" in full, other) == (True, "")
    assert cluster.height(issue(expires_ms=EXPIRES_MS + HOUR_MS), after_ms=HOUR_MS) == [""]
    assert len(cluster.state.invitations.issued) == ISSUED_COUNT_MAX + 1


def test_records_survive_a_snapshot_and_old_ones_are_pruned(cluster: Cluster) -> None:
    cluster.height(issue(), issue(OTHER_KEY), redeem())
    loaded = new_state()
    loaded.load_items((section, identity, value) for (section, identity), value in cluster.items().items())
    assert len(loaded.invitations.issued) == 2
    assert loaded.invitations.issued == cluster.state.invitations.issued
    assert loaded.invitations.members == cluster.state.invitations.members
    cluster.height(after_ms=HOUR_MS + KEPT_MS)
    cluster.state.note_checkpoint()
    cluster.items()
    assert [item.id for item in cluster.tree.items() if item.section == "invitation"] == [f"member/{node_id_of(KEYS[4])}"]
