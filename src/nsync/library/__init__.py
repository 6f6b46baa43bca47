"""Implements `nsync.Namespace`. Nothing here needs Rucio."""
