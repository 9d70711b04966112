"""Operations on the services of a deployed app that make no release."""
