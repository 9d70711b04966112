"""The replicated state: a BFT-CRDT of signed operation logs (lanes), plus a consensus log (the spine) that orders them.

docs/internals/protocol.md describes the protocol and its safety argument. State can be read at three levels:

| level | when | tolerates f Byzantine voters | used for |
|---|---|---|---|
| observed | the block is valid on this node | no | progress display |
| certified | a quorum has it on disk | yes: unique per lane | class C (commutative): specs, status, images, values |
| final | a final cut covers it | yes: same position everywhere | class O (ordered): claims, roles, keys, deletion, committee |

Sources: Giridharan et al., "Autobahn" (SOSP 2024: lanes and a cut); Baudet et al., "FastPay" (2020: broadcast without
consensus); Chan & Pass, "Simplex Consensus" (TCC 2023: the spine); Kleppmann, "Making CRDTs Byzantine Fault Tolerant" (PaPoC
2022).
"""
