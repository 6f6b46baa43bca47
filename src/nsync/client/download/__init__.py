"""Downloads the files of DIDs, with or without an account (docs/user/downloading.md).

download    is the class that programs use; it runs the threads
plan        lists the wanted files first, and gives each its paths
transfer    gets one file: from the disk if it is there, else from one replica after another
sources     are the ways to a replica for a reader; `account` adds Rucio's protocols and traces
speeds      measures the RSEs, to leave a slow replica
disk        compares, writes and renames local files
results     says what became of a file
"""

from nsync.client.download.download import Download, download_files
from nsync.client.download.results import FileResult, FilesMissing

__all__ = ["Download", "FileResult", "FilesMissing", "download_files"]
