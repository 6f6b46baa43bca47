"""Uploads files into a dataset, or as a record (docs/user/uploading.md).

files         finds the local files, and reads their checksums; `choice` applies the patterns
checks        judges what the client sees of an upload, before anything is sent
plain         checks an upload that makes no record
record        makes a record; `record_files` compares its files with those that it has already
steps         reads, reserves, sends and registers the files
sender        stores them by the settings of the RSE; `protocols` are its ways to the storage
requests      speaks with Rucio's server
"""
