"""A nightly job that keeps a PUBLIC dataset equal to a folder, which a web server offers.

    python nightly.py FOLDER STATE_DIRECTORY https://lab.example.org:8440

It publishes only what differs, so a quiet night signs nothing, and a suspension stays.
"""

import hashlib
import os
import re
import sys
import zlib
from pathlib import Path

from nsync import Namespace, attach, close, dataset, file, opendata, remove, replica, rse

DATASET, FOLDER_URL = "lab.open:survey", "https://data.example.org/survey/"


def files_in(folder):
    """Yields all files. Unlike `rglob`, it fails at a folder that it cannot read."""
    for path in sorted(folder.iterdir()):
        if not path.name.isprintable():
            raise SystemExit(f"nothing is published, since no URL can have this name; rename it: {str(path)!a}")
        if path.name.startswith(".") or path.is_symlink() or not (path.is_dir() or path.is_file()):
            print(f"left out: {path}")
        elif path.is_dir():
            yield from files_in(path)
        else:
            yield path


def described(folder, path):
    """Returns a DID and its statements. A DID never changes its content, so that is in its name."""
    size, adler32, md5 = 0, 1, hashlib.md5(usedforsecurity=False)
    with path.open("rb") as stream:
        while block := stream.read(1 << 20):
            size, adler32 = size + len(block), zlib.adler32(block, adler32)
            md5.update(block)
    place = path.relative_to(folder).as_posix()
    version = hashlib.sha256(md5.digest() + os.fsencode(place)).hexdigest()[:16]
    did = f"{DATASET}.{version}.{re.sub('[^A-Za-z0-9._-]', '_', path.name)[-100:]}"
    return did, [file(did, size, f"{adler32:08x}", md5.hexdigest()), attach(DATASET, did), replica(did, "WEB", place)]


def update(namespace, folder):
    wanted = dict(described(folder, path) for path in files_in(folder))
    if not wanted:
        raise SystemExit(f"{folder} has no files, so nothing is removed; is it mounted?")
    is_first = DATASET not in namespace
    if is_first and any(storage.instance == namespace.instance for storage in namespace.rses()):
        raise SystemExit(f"somebody has removed {DATASET}, so it is not published again")
    shown = set() if is_first else {did for did, _ in namespace.files(DATASET)}
    new, gone = sorted(wanted.keys() - shown), sorted(shown - wanted.keys())

    changes = [*map(remove, gone), *(wanted[did] for did in new)]
    if is_first:
        namespace.publish(rse("WEB", FOLDER_URL), dataset(DATASET), changes, opendata(DATASET, "PUBLIC"))
    elif changes:  # only a close lets files into open data
        namespace.publish(changes, close(DATASET))
    print(f"{DATASET} is {namespace[DATASET].opendata}: {len(new)} files added, {len(gone)} removed")


if __name__ == "__main__":
    folder, state, url = sys.argv[1:]
    with Namespace.found(state, name="lab", url=url, scopes=["lab."]) as namespace, namespace.gossip() as gossip:
        reports = gossip.sync()  # a peer that is down does not stop the job, but makes it fail in the end
        update(namespace, Path(folder))
        reports += gossip.sync()
        problems = [f"{report.peer}: {report.error}" for report in reports if report.error] + namespace.problems()
    raise SystemExit("\n".join(dict.fromkeys(problems)) or None)
