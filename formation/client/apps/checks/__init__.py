"""What a runner asks the nodes and guests of an app before it relies on them."""
