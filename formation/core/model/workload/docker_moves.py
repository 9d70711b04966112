"""The keys of the account's values that record an app's move from or to Docker. The app's name follows each."""

MOVE_KEY_PREFIX = "app-move/"
HANDOVER_KEY_PREFIX = "app-handover/"
