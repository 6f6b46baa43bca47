"""Reproductions of bugs in Rucio, and the tests that tell when Rucio has fixed them."""
