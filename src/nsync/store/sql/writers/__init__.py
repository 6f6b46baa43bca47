"""Accompanies the transaction that holds the write lock: saves it statements (`watch`, `memory`),
and keeps it alive while it computes (`keep_alive`)."""
