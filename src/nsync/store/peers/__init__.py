"""Stores what a node knows about its peers and about itself, for monitoring."""
