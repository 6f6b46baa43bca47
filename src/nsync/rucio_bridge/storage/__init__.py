"""Shares storage: what is published of an own RSE, and how a foreign one is set up."""
