"""The features of a node, each with its routes and tasks. None imports another, and `formation.node.wiring` lists them all."""
