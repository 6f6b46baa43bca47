"""Removes old values from the logs, when a majority of the members has approved that (R5.10).

old_values     which values may go
orders         makes an order, and checks it before a vote
barred         which values may not be stated again
blanking       carries the orders out
fingerprints   lets a member recognise a removed value
stated_values  whether a value was stated, and by whom, also after its redaction
coverage       which fields the orders cover, and what they have left there
peers          who has carried them out, and whom an order would stall
"""
