"""Backup sets in the final state: their storage, the rules that change them, and retention."""
