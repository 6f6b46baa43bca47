"""Contains the programs that the supervisor runs beside Rucio and nsync, and their parts."""
