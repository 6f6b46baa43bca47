"""Writes the list of a record's files, and the lines with which curl, wget and xrdcp fetch them.

    URL PATH BYTES [CHECKSUM]

xargs reads the list; it knows the quotes of a shell and expands nothing. So the texts of a record
are only ever arguments. What the list lacks has a line too, with a scheme that no program knows:
the command then names it and fails, and never ends well with a part of the data.

Windows has neither xargs nor a tool for adler32. There curl alone reads the first two fields from a
file of options.
"""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Collection, Iterator, Mapping
from typing import Any, NamedTuple, Optional
from urllib.parse import quote

from nsync.records import markup, pfn
from nsync.records.tree_paths import FileTree
from nsync.records.true_names import paths_of
from nsync.web.public import files
from nsync.web.public.addresses import page_link
from nsync.web.public.pages.head import has_parts
from nsync.web.public.view import PublicView

FILES_MAX = 5000
"""Limits the files of one list to about three seconds of a server."""

WINDOWS = "windows"
"""Stands for the curl of Windows among the programs."""

SCHEMES = {
    "curl": pfn.WEB_SCHEMES,
    "wget": pfn.WEB_SCHEMES,
    "xrdcp": ("root", "roots", "xroot", "xroots"),
    WINDOWS: pfn.WEB_SCHEMES,
}
"""What each program can fetch."""

_CURL_SAVES_LIST = "curl -fgsSL --retry 8 -o"
"""Asks again while the server has too many requests."""
_CURL_OPTIONS = (
    *("globoff", "location", 'proto = "=http,https"', "create-dirs", "fail", "fail-early", "remove-on-error"),
    "no-clobber",  # Windows and macOS take names that differ only in letter case for the same
)


class Program(NamedTuple):
    """Describes a program that fetches one file for each line of the list."""

    saves_list: str
    """The start of a command that saves a URL under the name that follows."""
    fetches: str
    """The shell's command that saves one file as $part, and verifies it. The words of its line in
    the list are $0 to $3."""
    checksums: tuple[str, ...]
    """The kinds of checksums, the preferred one first."""
    remark: str


_VERIFY = (
    "import hashlib,mmap,os,sys,zlib; _,wanted,error=sys.argv;"
    " data=mmap.mmap(0,0,access=mmap.ACCESS_READ) if os.fstat(0).st_size else bytes();"
    " found=int(hashlib.md5(data).hexdigest(),16) if len(wanted)>8 else zlib.adler32(data);"
    " sys.exit(error if wanted and found!=int(wanted,16) else 0)"
)
"""Compares its input with a checksum, since no common tool computes an adler32. It has no quotes,
because it stands within both kinds of them."""
_SAVES_FILE = (
    'case "$0" in unavailable:*|incomplete:*|parts:*|next-list+*)'
    ' printf "%s: the download is incomplete: %s\\n" "$1" "$0" >&2; exit 1;; esac;'
    ' part="${{1%/*}}/.part$$"; mkdir -p "${{1%/*}}" && {fetches}'
    ' && {{ [ $(wc -c < "$part") -eq "$2" ] || ! printf "%s: wrong size\\n" "$1" >&2; }}'
    ' && if [ -e "$1" ]; then cmp "$part" "$1"; else mv "$part" "$1"; fi; code=$?; rm -f "$part"; exit $code'
)
"""Gives a file its name only once it is verified. An existing file stays, and must be equal."""


def _verified_by_python(saves: str, saves_list: str) -> Program:
    """Returns a program that compares no checksum itself. `saves` is its command up to the path."""
    return Program(
        f"python3 -V && {saves_list}",  # without Python, it ends before the first file
        f'{saves} "$part" "$0" && python3 -Ic "{_VERIFY}" "${{3#*:}}" "$1: wrong checksum" < "$part"',
        ("md5", "adler32"),
        "and verifies their checksums with python3",
    )


PROGRAMS = {
    "curl": _verified_by_python('curl -fgsSL --proto "=http,https" -o', _CURL_SAVES_LIST),
    "wget": _verified_by_python("wget -nv -O", "wget -nv --retry-on-http-error=429 -O"),
    "xrdcp": Program(
        _CURL_SAVES_LIST,
        'xrdcp --force ${3:+--cksum "$3"} "$0" "$part"',
        ("adler32", "md5"),
        "which verifies their checksums",
    ),
}


def address_for(program: str, file: Mapping[str, Any]) -> Optional[str]:
    """Returns the address of the best replica that a program can fetch."""
    pfns = (replica["pfn"] for replica in file["replicas"])
    addresses = (pfn.address(its) for its in pfns if pfn.scheme_of(its) in SCHEMES[program])
    return next((address for address in addresses if address.isprintable()), None)


def link_for_browsers(file: Mapping[str, Any]) -> Optional[str]:
    """Returns the address of the best replica that a browser can fetch."""
    return markup.link(address_for("wget", file))


def checksum_of(file: Mapping[str, Any], program: str = "xrdcp") -> str:
    """Returns a checksum with its kind, as a program takes it; nothing if the file has none."""
    return next((f"{kind}:{file[kind]}" for kind in PROGRAMS[program].checksums if file[kind]), "")


def folder_of(record: Mapping[str, Any]) -> str:
    """Returns the folder for the files. With the scope before it, no name makes it `.ssh`."""
    return re.sub("[^A-Za-z0-9._-]", "_", f"{record['scope']}_{record['name']}")[:200].lstrip(".")


def name_of(record: Mapping[str, Any]) -> str:
    """Returns the name of the saved list. Lines for two records may run in one folder at once."""
    return f"{folder_of(record)}.txt"


def commands(server: str, record: Mapping[str, Any], some_files: Collection[Mapping[str, Any]]) -> dict[str, str]:
    """Returns the line for each program that can fetch one of these files of a record."""
    lines, saved = {}, name_of(record)
    for name, program in PROGRAMS.items():
        if any(address_for(name, file) for file in some_files):
            url = shlex.quote(url_of(server, record, list=name))
            saves_file = _SAVES_FILE.format(fetches=program.fetches)
            lines[name] = f"{program.saves_list} {saved} {url} && xargs -L1 sh -c '{saves_file}' < {saved}"
    if "curl" in lines:  # mkdir fails if the folder exists
        lines[WINDOWS] = f"mkdir {folder_of(record)} && {_on_windows(server, record)}"
    return lines


def _on_windows(server: str, record: Mapping[str, Any], **args: str) -> str:
    saved, url = f"{folder_of(record)}/.curl-list", url_of(server, record, list=WINDOWS, **args)
    return f'{_CURL_SAVES_LIST} {saved} "{url}" && curl -K {saved}'


def written(view: PublicView, server: str, record: Mapping[str, Any], program: str, after: str) -> str:
    """Returns the list of the files that follow `after`."""
    files_by_did: dict[str, Mapping[str, Any]] = {}
    following: Optional[str] = after
    at_once = min(files.PAGE_MAX, FILES_MAX)
    while following is not None and len(files_by_did) < FILES_MAX:
        page = files.page(view, record["scope"], record["name"], following, at_once)
        files_by_did.update((f"{file['scope']}:{file['name']}", file) for file in page["files"])
        following = page["next"]
    folder, fetched, lacking = f"./{folder_of(record)}/", [], []
    for path, did in _paths(files_by_did).items():
        file = files_by_did[did]
        address = address_for(program, file) or f"unavailable://{file['problem'] or f'not-for-{program}'}"
        checksum = checksum_of(file, program) if program in PROGRAMS else ""
        fetched.append([address, folder + path, str(file["bytes"] or 0), checksum])
    if following is not None:
        lacking.append(f"next-list+{url_of(server, record, list=program, after=following)}")
    elif record["incomplete"]:
        lacking.append("incomplete://see-the-page-of-the-record")
    if following is None and has_parts(record):
        lacking.append("parts://see-the-pages-of-the-parts")
    entries = [*fetched, *([address, folder + "UNLISTED"] for address in lacking)]
    if program != WINDOWS:
        return "".join(shlex.join(filter(None, entry)) + "\n" for entry in entries)
    how_to_go_on = [f"# For the next files: {_on_windows(server, record, after=following)}"] if following else []
    return "\n".join([*_for_curl(entries), *how_to_go_on, ""])


def _for_curl(entries: list[list[str]]) -> Iterator[str]:
    """Yields the lines of a file of options. curl stops at the first failure, or it would end with
    the status of its last file. So what it cannot fetch comes last."""
    yield from _CURL_OPTIONS
    for address, path, *_ in sorted(entries, key=lambda entry: pfn.scheme_of(entry[0]) not in SCHEMES["curl"]):
        yield f"url = {json.dumps(address, ensure_ascii=False)}"  # of printable text, both escape only " and \
        yield f"output = {json.dumps(path, ensure_ascii=False)}"


def _paths(files_by_did: Mapping[str, Mapping[str, Any]]) -> dict[str, str]:
    """Returns the DID at each path. A name with a line break gives way to the DID, as does one that
    would leave the folder."""
    true_names = (
        (did, path if _is_usable(path) else "") for did, file in files_by_did.items() for path in paths_of(file)
    )
    return FileTree(true_names).dids


def _is_usable(path: str) -> bool:
    """Windows drops the dots and spaces at the end of a name, so a name of only these is none."""
    return path.isprintable() and all(part.strip(". ") for part in path.lstrip("/").split("/"))


def url_for_shells(url: str) -> str:
    """Returns an address without the characters that a shell reads within double quotes."""
    return quote(url, safe="%/:?&=+[]@")


def url_of(server: str, record: Mapping[str, Any], **args: str) -> str:
    """Returns the whole address of a record's page."""
    return url_for_shells(f"{server}/nsync/public/{page_link(record, **args)}")
