"""For each promise, this folder has a fault that breaks it, and the test that must fail then."""
