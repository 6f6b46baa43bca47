"""Gets the name of a DID through the path of a URL unchanged."""
