"""The client's side of backups. Keys are unsealed, and objects are decrypted, only here."""
