"""The features of a node. None imports another, and `formation.node.wiring` lists them all."""
