"""Checkpoints: the Merkle tree over the final state, when it is captured, and its transfer to other nodes."""
