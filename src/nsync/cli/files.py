"""`nsync files`: prints the addresses of files, for programs that read them from storage
(docs/user/streaming.md)."""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Optional

import click

from nsync.cli import param_types
from nsync.cli.options import examples, from_option, json_option, suspended_option
from nsync.cli.output import as_json, fail, stream_json, warn
from nsync.cli.selection import FILTER_NAME_HELP, SelectingCommand, parts_choice
from nsync.client.reader import Reader, check_suspension, did_of, finder_of, why_unreadable
from nsync.client.reader.errors import require_whole
from nsync.client.reader.name_filter import is_chosen, name_filter
from nsync.client.reader.selection import Selection
from nsync.client.reader.shapes import Json
from nsync.common import exit_codes
from nsync.common.wording import printable
from nsync.errors import some_of
from nsync.records import root_files
from nsync.records.pfn import address, scheme_of
from nsync.records.true_names import paths_of

SCHEMES = {
    "https": ("https",),
    "http": ("http",),
    "root": ("root", "roots", "xroot", "xroots"),
    "file": ("file",),
    "nsync": (),
}
"""The choices of --scheme, with the schemes of the addresses that each stands for."""


@click.command(
    cls=SelectingCommand,
    epilog=examples(
        "nsync files atlas.open:d1",
        "nsync files --from https://rucio.cms.example.org 10.5072/atlas.d1 --scheme root > files.txt",
        "nsync files 'atlas.open:run*' --filter-name '*.root' --fileset Events > fileset.json",
    ),
)
@click.argument("data", type=param_types.NAME, nargs=-1, required=True)
@from_option()
@click.option(
    "--scheme",
    "schemes",
    type=click.Choice(tuple(SCHEMES)),
    multiple=True,
    help="Print only URLs with this scheme. Repeat the option to add a fallback. 'nsync' is for fsspec.",
)
@click.option("--filter-name", type=param_types.NAME, help=FILTER_NAME_HELP)
@click.option(
    "--fileset", "tree", type=param_types.NAME, metavar="TREE", help="Print a fileset for coffea, for this tree."
)
@click.option("--by-dataset", is_flag=True, help="With --fileset: make a sample of each dataset in a container.")
@parts_choice
@suspended_option()
@json_option("Print JSON, with sizes, checksums and all replicas.")
def files(
    data: tuple[str, ...],
    url: Optional[str],
    schemes: tuple[str, ...],
    filter_name: Optional[str],
    tree: Optional[str],
    by_dataset: bool,
    with_parts: Optional[bool],
    allow_suspended: bool,
    json_: bool,
) -> None:
    """Print the URL of each file of DATA, one per line. DATA is SCOPE:NAME, a pattern with * in the
    name, a DOI or a record id.

    The URL is that of the best replica. Files without a replica are reported on standard error.

    Exit codes: 0 each file has a URL; 1 failed, a file has none, a record is incomplete, or its
    parts are left out (see --parts); 2 wrong usage.
    """
    if tree is not None and json_:
        fail("use --fileset or --json, not both", exit_codes.USAGE)
    if by_dataset and tree is None:
        fail("--by-dataset needs --fileset", exit_codes.USAGE)
    with Reader(url) as reader:
        if "file" in schemes and reader.is_anonymous:
            fail(
                "--scheme file needs an account: only your own instance may give paths of local files", exit_codes.USAGE
            )
        listing = AddressListing(reader, schemes, filter_name, with_parts)
        records = list(listing.selection.records(finder_of(reader).to_list(data)))
        for record in records:
            check_suspension(record, allow_suspended)
        if tree is not None:
            as_json(_fileset(reader, listing, records, tree, by_dataset))
        elif json_:
            drafts = [did_of(record) for record in records if record.get("is_draft")]
            stream_json({"problems": listing.problems, "drafts": drafts}, "files", listing.all_files(records))
        else:
            for file in listing.all_files(records):
                if file["address"] is not None:
                    click.echo(file["address"])
    if listing.problems:
        sys.exit(exit_codes.FAILED)


class AddressListing:
    """Chooses an address for each file, and says on standard error what is missing."""

    def __init__(
        self, reader: Reader, schemes: Sequence[str], filter_name: Optional[str], with_parts: Optional[bool]
    ) -> None:
        self._reader, self._schemes, self._filter_name = reader, schemes, filter_name
        self._is_wanted = name_filter(filter_name)
        self.selection = Selection(finder_of(reader), with_parts, self._is_wanted)
        self._usual = {*SCHEMES["https"], *SCHEMES["http"], *SCHEMES["root"]}
        if not reader.is_anonymous:
            self._usual.add("file")
        self.problems: list[str] = []
        """What was said so far."""

    def all_files(self, records: Sequence[Json]) -> Iterator[Json]:
        """Yields the `files` of all records, and then reports the gaps."""
        yield from self.files(records)
        self.say_gaps()

    def say_gaps(self) -> None:
        """Reports what the listed files lack. Call it after the last one."""
        require_whole(self.selection.gaps(), self.say)
        for remark in self.selection.remarks():
            warn(remark)

    def files(self, records: Sequence[Json], without: Collection[str] = ()) -> Iterator[Json]:
        """Yields once each file of the records that matches the filter, with `did` and `address`.
        It leaves out the DIDs in `without`. If there is no such file, that is a problem."""
        file_count = match_count = 0
        for file in finder_of(self._reader).files_of(records):
            if did_of(file) in without:
                continue
            file_count += 1
            if is_chosen(file, self._is_wanted, self._is_wanted):
                match_count += 1
                replicas = [{**replica, "address": address(replica["pfn"])} for replica in file["replicas"]]
                yield {"did": did_of(file), "address": self._address(file, replicas), **file, "replicas": replicas}
        named = did_of(records[0]) if len(records) == 1 else f"the {len(records)} DIDs"
        if not file_count:
            self.say(f"there are no files in {named}")
        elif not match_count:
            self.say(f"none of the {file_count} files in {named} matches {self._filter_name}")

    def _address(self, file: Json, replicas: Sequence[Json]) -> Optional[str]:
        """Returns the best address with the first of the chosen schemes that the file has. If there
        is none, it reports why."""
        addresses = [replica["address"] for replica in replicas]
        for choice in self._schemes or [""]:  # "" stands for the usual schemes
            if choice == "nsync":
                fitting = [f"nsync://{did_of(file)}"] if addresses else []
            else:
                fitting = [address for address in addresses if scheme_of(address) in SCHEMES.get(choice, self._usual)]
            if best := next(filter(str.isprintable, fitting), None):  # a line break would make two lines
                return best
        offered = ", ".join(
            dict.fromkeys(scheme_of(address) if address.isprintable() else "unprintable" for address in addresses)
        )
        why = f"its replicas have only these kinds of address: {offered}" if addresses else why_unreadable(file)
        self.say(f"{did_of(file)} has no address: {why}")
        return None

    def say(self, problem: str) -> None:
        """Reports a problem, which makes the command fail."""
        self.problems.append(printable(problem))
        click.echo(self.problems[-1], err=True)


def _fileset(reader: Reader, listing: AddressListing, records: Sequence[Json], tree: str, by_dataset: bool) -> Json:
    """Returns coffea's fileset, without index files."""
    fileset = {}
    for record in records:
        samples: Iterable[Json] = [record]
        if by_dataset and record["did_type"] == "CONTAINER":
            samples = finder_of(reader).datasets_in(record)
            if not record["length"]:  # it may have no dataset to tell of that
                listing.say(f"there are no files in {did_of(record)}")
        for sample in samples:
            listing.selection.note(sample)
            data_files = listing.files([sample], without=finder_of(reader).index_files_in(sample))
            fileset[did_of(sample)] = _dataset(sample, data_files, tree)
    listing.say_gaps()
    return fileset


def _dataset(record: Json, files: Iterable[Json], tree: str) -> Json:
    """Returns one dataset of coffea's fileset. A file with another name than ROOT's stays in it,
    with a warning: only its content could prove that it holds no events."""
    trees, others, of_macos = {}, [], []
    for file in files:
        if file["address"] is not None:
            trees[file["address"]] = tree
            if not any(map(root_files.is_root, [file["name"], *paths_of(file)])):
                others.append(file["path"])
            elif root_files.is_of_macos(file["path"]):
                of_macos.append(file["path"])
    if of_macos:
        named = f"{did_of(record)} has {some_of(of_macos)}"
        warn(printable(f"{named}, which macOS has made and coffea cannot read; delete such files from the fileset"))
    if others:
        warn(
            printable(
                f"coffea reads only ROOT files, but {did_of(record)} has {some_of(others)}; to leave out such files,"
                f" use --filter-name '{root_files.PATTERNS}'"
            )
        )
    metadata = {key: record[key] for key in ("title", "doi", "record_id")}
    return {"files": trees, "metadata": metadata}
