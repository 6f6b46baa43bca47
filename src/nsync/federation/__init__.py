"""Changes who is in the federation, and with which keys."""
