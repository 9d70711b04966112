"""Simplex's learner: verifies proposals and votes, forms certificates and advances the final head. It never signs. Pure."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from formation.core.codec import Verify, sha256
from formation.core.errors import DecodeError
from formation.core.ids import NetworkId
from formation.state.consensus.effects import (
    Effect,
    Finalised,
    Journal,
    VoterEvidence,
)
from formation.state.consensus.messages import (
    Kind,
    VoteEntry,
    encode_votes,
    final_holds,
    is_chain,
    make_final,
    parse_final,
    parse_proposal,
    parse_vote,
    parse_votes,
    proposal_signature_holds,
    vote_signature_holds,
)
from formation.state.consensus.votes import Frame, PendingProposal, ViewRecord, VoteStore
from formation.state.log.committee import Committee

# Votes further ahead of the current view are dropped; a lagging voter catches up through certificates.
VIEW_AHEAD_MAX = 8
# An honest leader makes one proposal per view, and two prove equivocation. A notarised proposal is exempt from this limit.
PROPOSALS_PER_VIEW_MAX = 4


class Learner:
    """Records verified messages in a `VoteStore` and appends the effects to `out`. Invalid input raises DecodeError."""

    def __init__(
        self,
        book: VoteStore,
        committee: Committee,
        out: list[Effect],
        *,
        network_id: NetworkId,
        voter: int | None,
        verify: Verify,
        on_final: Callable[[], None],
    ) -> None:
        self._book, self._committee, self._out = book, committee, out
        self._network_id, self._voter, self._verify, self._on_final = network_id, voter, verify, on_final
        self.is_ended = False
        """Whether a handover is final, which ends the epoch."""
        self.fresh: list[int] = []
        """Views that were notarised since `Spine` last emptied this list."""
        self.pending: tuple[VoteEntry, ...] = ()
        """A quorum of finalize votes for the highest proposal whose ancestors are partly missing."""
        self._convicted: set[int] = set()

    def is_ours(self, entry: VoteEntry) -> bool:
        """Whether the vote belongs to this epoch and committee. Other votes are ignored without a penalty."""
        return entry.vote.epoch == self._committee.epoch and entry.vote.voter < len(self._committee.voters)

    def learn_proposal(self, raw: bytes, current_view: int) -> None:
        """Verify and store a proposal, unless its view is too old or too far ahead."""
        if sha256(raw) in self._book.entries:
            return
        entry = parse_proposal(raw)
        view = entry.proposal.view
        views = range(self._book.final.view + 1, current_view + VIEW_AHEAD_MAX + 1)
        if entry.proposal.epoch != self._committee.epoch or view not in views or self.is_ended:
            return
        facts = self._book.facts(view)
        # Always accept the notarised proposal, however many others its leader made.
        if facts.notarised != entry.hash and (facts.is_compact or len(facts.proposals) >= PROPOSALS_PER_VIEW_MAX):
            return
        if not proposal_signature_holds(self._verify, self._committee, entry, network_id=self._network_id):
            raise DecodeError("proposal: not signed by the leader of its view")
        for other in facts.proposals.values():
            leader = self._committee.leader(view)
            self._convict(leader, view, (Kind.PROPOSAL, other.entry.header.raw), (Kind.PROPOSAL, entry.header.raw))
        self._book.add(entry)

    def learn_votes(self, votes: tuple[VoteEntry, ...]) -> None:
        """Verify and count votes that share a kind, a hash and a view above the final one."""
        one = votes[0]
        # Allocate nothing for a view until one of its votes has been verified.
        facts = self._book.views.get(one.vote.view, ViewRecord())
        is_known = (
            facts.nullification if one.kind is Kind.NULLIFY else one.kind is Kind.NOTARIZE and facts.notarised == one.vote.hash
        )
        is_certificate = len(votes) >= self._committee.quorum_size
        if is_known or (facts.is_compact and not is_certificate):
            return
        # Reuse counted votes, so that they are neither verified again nor replaced by a copy with another signature.
        held = facts.votes[one.kind]
        votes = tuple(held[v] if (v := e.vote.voter) in held and held[v].vote == e.vote else e for e in votes)
        fresh = [entry for entry in votes if held.get(entry.vote.voter) is not entry]
        for entry in fresh:
            if not vote_signature_holds(self._verify, self._committee, entry, network_id=self._network_id):
                raise DecodeError("vote: invalid signature")
        for entry in fresh:
            self.count(entry)
        # `count` skips a voter that equivocated, but the certificate is valid regardless.
        if is_certificate:
            self._certify(votes)

    def learn_final(self, raw: bytes, proposals: Sequence[bytes]) -> None:
        """Verify and store a final certificate and the proposals that lead to it."""
        certificate = parse_final(raw)
        last = certificate.proposal
        if last.proposal.epoch != self._committee.epoch or last.proposal.height <= self._book.final.height or self.is_ended:
            return
        if self.pending and self.pending[0].vote.hash == last.hash and last.hash in self._book.entries and not proposals:
            return
        if not final_holds(self._verify, self._committee, certificate, network_id=self._network_id):
            raise DecodeError("final certificate: not signed by a quorum of this epoch's voters")
        if proposals:
            chain = [entry for entry in map(parse_proposal, proposals) if entry.proposal.height > self._book.final.height]
            if not chain or chain[-1].hash != last.hash:
                chain.append(last)
            if (
                not is_chain(chain)
                or chain[0].proposal.view <= self._book.final.view
                or self._book.chain(chain[0].proposal.parent) is None
            ):
                raise DecodeError("final chain: does not link the local final head to its certificate")
            for entry in chain:
                self._book.add(entry)
        elif last.proposal.view <= self._book.final.view:
            raise DecodeError("final certificate: contradicts the local final head")
        self._book.add(last)
        self._certify(certificate.votes)

    def count(self, entry: VoteEntry) -> None:
        """Count a verified vote. Only a voter's first vote per kind and view counts; a conflicting one is reported."""
        vote, kind = entry.vote, entry.kind
        if vote.view <= self._book.final.view:
            # The previous vote made the view final.
            return
        facts = self._book.facts(vote.view)
        if vote.voter == self._voter:
            # This also restores an own vote that the disk lost and a peer sent back.
            facts.own.setdefault(kind, entry)
        if facts.is_compact:
            return
        votes = facts.votes[kind]
        first = votes.setdefault(vote.voter, entry)
        if first.vote.hash != vote.hash:
            self._convict(vote.voter, vote.view, (kind, first.raw), (kind, entry.raw))
            return
        contrary = {Kind.NULLIFY: Kind.FINALIZE, Kind.FINALIZE: Kind.NULLIFY}.get(kind)
        if contrary is not None and vote.voter in facts.votes[contrary]:
            self._convict(vote.voter, vote.view, (kind, entry.raw), (contrary, facts.votes[contrary][vote.voter].raw))
        alike = tuple(other for other in votes.values() if other.vote.hash == vote.hash)
        if len(alike) >= self._committee.quorum_size:
            self._certify(alike[: self._committee.quorum_size])

    def _certify(self, votes: tuple[VoteEntry, ...], *, is_journalled: bool = False) -> None:
        """Record a quorum of verified votes as a certificate."""
        one = votes[0]
        view = one.vote.view
        if view <= self._book.final.view or self.is_ended:
            return
        facts = self._book.facts(view)
        if one.kind is Kind.NULLIFY:
            facts.nullification = facts.nullification or encode_votes(votes)
            return
        # Finalize votes also prove the notarisation, because a correct voter among the signers saw it.
        if facts.notarised is None:
            facts.notarised, facts.notarisation = one.vote.hash, encode_votes(votes)
            self._book.top = max(self._book.top, view)
            self.fresh.append(view)
        if one.kind is Kind.FINALIZE:
            chain = self._book.chain(one.vote.hash)
            if chain:
                self._finalise(chain, votes, is_journalled=is_journalled)
            elif not self.pending or self.pending[0].vote.view < view:
                self.pending = votes

    def retry_pending(self) -> None:
        """Finalise the pending certificate if its chain is complete by now."""
        if chain := self._book.chain(self.pending[0].vote.hash):
            self._finalise(chain, self.pending, is_journalled=False)

    def _finalise(self, chain: list[PendingProposal], votes: tuple[VoteEntry, ...], *, is_journalled: bool) -> None:
        for known in chain:
            if not known.is_journalled:
                self._out.append(Journal(Kind.PROPOSAL, known.entry.raw))
        if not is_journalled:
            self._out.append(Journal(Kind.VOTES, encode_votes(votes)))
        certificate = make_final(chain[-1].entry, votes)
        end = next((i for i, known in enumerate(chain) if known.entry.proposal.handover is not None), len(chain) - 1) + 1
        tail = chain[end:]
        self.is_ended = chain[end - 1].entry.proposal.handover is not None
        self._book.finalise(chain[:end], tail, votes)
        if self.pending and (self.is_ended or self.pending[0].vote.view <= self._book.final.view):
            self.pending = ()
        entries = tuple(known.entry for known in chain)
        self._out.append(Finalised(entries[:end], certificate, entries[end:]))
        self._on_final()

    def _convict(self, voter: int, view: int, one: Frame, other: Frame) -> None:
        if voter not in self._convicted:
            self._convicted.add(voter)
            self._out.append(VoterEvidence(voter, view, one, other))

    def recover(self, kind: Kind, raw: bytes) -> None:
        """Replay one journal record. Heights that it makes final are emitted as `Finalised`."""
        match kind:
            case Kind.PROPOSAL:
                self.recover_proposal(raw)
            case Kind.VOTES:
                self._certify(parse_votes(raw), is_journalled=True)
            case Kind.FINAL:
                self.recover_final(raw)
            case _:
                self.recover_vote(kind, raw)

    def recover_proposal(self, raw: bytes) -> None:
        """Replay a proposal that this voter made or voted for, or that became final."""
        entry = parse_proposal(raw)
        if entry.proposal.view <= self._book.final.view:
            return
        self._book.add(entry).is_journalled = True
        if self._committee.leader(entry.proposal.view) == self._voter:
            self._book.facts(entry.proposal.view).own_proposal = entry

    def recover_vote(self, kind: Kind, raw: bytes) -> None:
        """Replay one of this voter's votes."""
        entry = parse_vote(kind, raw)
        assert entry.vote.voter == self._voter
        self.count(entry)

    def recover_final(self, raw: bytes) -> None:
        """Replay the final certificate of the base, or of a later proposal whose ancestors have been replayed."""
        certificate = parse_final(raw)
        entry = certificate.proposal
        if entry.hash == self._book.final.hash:
            if not self._book.kept:
                self._book.kept.append((entry, certificate.votes))
                self._book.final_votes = encode_votes(certificate.votes)
        elif entry.proposal.view > self._book.final.view:
            self.recover_proposal(entry.raw)
            self._certify(certificate.votes, is_journalled=True)
