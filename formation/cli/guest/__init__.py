"""Commands that reach into a guest: `vm exec`, `cp`, `ssh`, `top` and `console`."""
