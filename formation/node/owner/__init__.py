"""What a node knows about its owners: their secret settings, and the problems that it shows them."""
