"""Answers those who read this Rucio's shared data. It writes nothing.

gate            whether this member answers a reader without an account for a DID
plugin_answers  what Rucio's metadata plugin NSYNC says about a DID
"""
