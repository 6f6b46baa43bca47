"""Tells an operator why Rucio's rows and the shared namespace differ.

reasons, extent  why a fact waits, on its way in or out, for all reports
lock_holders     the processes whose locks keep parked rows from being written
drift            the differences by entry and field, and their repair on request
"""
