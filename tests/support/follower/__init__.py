"""Sets up a Rucio without nsync's tables, for the follower."""
