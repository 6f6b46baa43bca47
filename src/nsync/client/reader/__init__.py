"""Finds records and lists their files, with or without an account (docs/user/streaming.md).

reader      is the class that programs use; `finder` does its work, also for commands and downloads
selection   decides whether a result is all that was asked for; `name_filter` chooses files
wanted      reads what people type: a DID, a pattern, a DOI or a record id
public      asks the public routes; `members` chooses whom to ask, and `requesting` sends it
account     makes records from the answers of the user's own Rucio server; `own_server` asks it
backlog     tells whether a server may lack changes, so that its answer is not final
comparison  compares the lists of such a server with those of a current member
shapes      checks what servers answer
addresses   reads the address of a member, and caches those of the others
searching   writes the parameters of a search; `pages` follows the pages of a listing
suspensions keeps readers from suspended or withdrawn data
errors      defines what a reader raises
"""

from nsync.client.reader.errors import DataIncomplete, DataNotFound, DataSuspended, WrongRequest
from nsync.client.reader.reader import Reader, finder_of, why_unreadable
from nsync.client.reader.shapes import did_of
from nsync.client.reader.suspensions import check_suspension, suspension

__all__ = [
    "DataIncomplete",
    "DataNotFound",
    "DataSuspended",
    "Reader",
    "WrongRequest",
    "check_suspension",
    "did_of",
    "finder_of",
    "suspension",
    "why_unreadable",
]
