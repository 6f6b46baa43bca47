"""Does what operators ask for: founding, joining, rotating a key, leaving, status and doctor.

Nothing here prints or asks. The commands in `cli/` do that.
"""
