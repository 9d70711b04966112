"""The files that a release was made from: they are collected, encrypted, stored with it, and written out again."""
