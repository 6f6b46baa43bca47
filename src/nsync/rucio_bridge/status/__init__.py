"""Stores and reads what is special about a fact in this Rucio. Both directions ask here.

parked            the facts that do not fit this Rucio, each with its reason
outdated          the DIDs whose rows are known to be outdated for that reason
twins             the private rows that only have the name of another instance's DID
shared_rows       the rows of shared DIDs, without those twins
waiting_states    the PUBLIC states that are postponed while the node is behind
changed_fields    the fields of a row that have yet to be written
doubtful_rows     the values that stay here until the operator decides
cited_values      the citations that stay as they were when a record is stated again
exposure          the local data that Rucio's public route would list through a foreign collection
withdrawal_parts  what remains to be published of a large withdrawal
run_files         the files of a run that need to be handled one by one
"""
