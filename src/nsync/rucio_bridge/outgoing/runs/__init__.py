"""Publishes the same change of many packed files as a run (`core.namespace.runs`)."""
