"""Notices which rows users of this Rucio have changed: by triggers, polls and audits."""
