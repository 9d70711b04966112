"""Operations on the services of a deployed app, other than `up`, `down` and a rollback."""
