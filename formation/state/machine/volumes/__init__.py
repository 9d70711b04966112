"""Named volumes in the final state, and the rules that change them."""
