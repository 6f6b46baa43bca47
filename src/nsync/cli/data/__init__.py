"""Has commands about the shared data."""
