"""Shows curators the DIDs, their history and their conflicts, and carries out their decisions."""
