"""Does what an operator asks of the bridge."""
