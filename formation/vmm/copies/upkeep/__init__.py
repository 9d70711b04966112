"""Background work on stored points: repair, scrubbing, sampling and the replacement of holders."""
