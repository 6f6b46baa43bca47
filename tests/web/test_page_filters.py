"""Tests what narrows the lists of the readers' pages: a part of a file's name, and facets."""

from __future__ import annotations

import pytest
from bs4 import BeautifulSoup
from more_itertools import flatten
from rucio.db.sqla.constants import DIDType, OpenDataDIDState

from nsync.core.namespace.keys import Did
from nsync.records.file_lists import ADDED
from nsync.records.true_names import TrueNames, name_for
from nsync.web.public import named_files, records
from nsync.web.public.pages import file_table
from tests.support.bridge.curating import set_open_data
from tests.support.bridge.mirrors import publish
from tests.support.databases.instances import settle
from tests.support.web.guest_server import serving

pytestmark = pytest.mark.postgres

RUN = Did("atlas.private", "run")


def shown(server, link):
    return BeautifulSoup(server.get(f"/nsync/public/{link}").text, "html.parser")


def test_a_filter_reads_true_names_and_finds_no_hidden_file(pair):
    atlas, cms = pair
    paths = ("data/a.csv", "data/Müon 1.csv", "run.txt", "data/hidden.csv", "data/hidden.txt")
    _, odd, _, suspended, late = names = [name_for(f"run/{path}") for path in paths]
    atlas.add_did(*RUN.names)
    atlas.add_files(RUN.scope, names)
    atlas.attach(*RUN.names, [(RUN.scope, name) for name in names if name != late])
    atlas.set_open(*RUN.names, False)
    for name in (RUN.name, suspended):
        atlas.add_open_data(RUN.scope, name)
        set_open_data(atlas, Did(RUN.scope, name), state=OpenDataDIDState.PUBLIC)
    set_open_data(atlas, RUN, meta={ADDED: {"folder": "run/", "paths": {odd: paths[1]}}})
    settle(pair)
    set_open_data(atlas, Did(RUN.scope, suspended), state=OpenDataDIDState.SUSPENDED)
    atlas.set_open(*RUN.names, True)
    atlas.attach(*RUN.names, [(RUN.scope, late)])  # it is withheld, since the record was reopened
    settle(pair)
    for member in (atlas, cms):
        with serving(member) as server:

            def found(text, server=server):
                cells = shown(server, f"page?scope={RUN.scope}&name=run&file={text}").select("#files td:first-child")
                return sorted(cell.get_text().strip().split("\n")[0].strip() for cell in cells)

            assert found("data/") == ["data/Müon 1.csv", "data/a.csv"]
            assert found("mu\u0308on 1") == ["data/Müon 1.csv"]
            assert found("run") == ["run.txt"]  # each DID begins with that
            assert found("hidden") == []


def test_the_pages_of_a_filter_have_each_match_once_and_name_few_other_files(either_pair, monkeypatch):
    atlas = either_pair[0]
    content = {"even": range(0, 60, 2), "odd": range(1, 60, 2), "last": range(50, 60)}
    atlas.add_files("atlas", [f"f{number:02}.dat" for number in range(60)])
    for name, numbers in content.items():
        publish(atlas, name, [f"f{number:02}.dat" for number in numbers])
    publish(atlas, "all", list(content), DIDType.CONTAINER)
    atlas.work()
    monkeypatch.setattr(named_files, "DOCUMENTS_AT_ONCE", 2)
    monkeypatch.setattr(file_table, "FILES_PER_PAGE", 4)
    named, true_name = [], TrueNames.of
    monkeypatch.setattr(TrueNames, "of", lambda names, name: named.append(name) or true_name(names, name))
    with serving(atlas) as server:

        def pages(link, relation):
            page = shown(server, link.removeprefix("./"))
            yield [cell.get_text().split()[0] for cell in page.select("#files td:first-child")]
            if following := page.select_one(f"a[rel={relation}][href*='file=']"):
                yield from pages(following["href"], relation)

        start, fives = "page?scope=atlas&name=all", [f"f{number:02}.dat" for number in range(60) if "5" in str(number)]
        for text in ("5", "F*5*.DAT"):
            assert list(flatten(pages(f"{start}&file={text}", "next"))) == fives
        assert list(flatten(reversed(list(pages(f"{start}&file=5&before=atlas:g", "prev"))))) == fives
        for text, most in ((".dat", 15), ("absent", 0)):
            named.clear()
            shown(server, f"{start}&file={text}")
            assert len(named) <= most


def test_a_facet_below_a_chosen_one_narrows_and_one_beside_it_adds(pair, monkeypatch):
    atlas = pair[0]
    for kind, below in (("Dataset", "Collision"), ("Dataset", "Simulated"), ("Software", "Tool")):
        atlas.publish_dataset(RUN.scope, below, files=1)
        document = {"title": below, "type": {"primary": kind, "secondary": [below]}}
        document["date_created"] = ["2016", "2018"] if below == "Tool" else ["2016"]
        set_open_data(atlas, Did(RUN.scope, below), meta=document)
    atlas.work()
    monkeypatch.setattr(records, "COUNTED_MAX", 2)  # the counts of the two searches then differ
    with serving(atlas) as server:

        def titles_after(*values):
            page = shown(server, "")
            for value in values:
                page = shown(server, page.select_one("#facets").find("a", string=value)["href"].removeprefix("./"))
            return sorted(title.text for title in page.select(".results h3"))

        assert titles_after("Dataset", "Simulated") == ["Simulated"]
        assert titles_after("Simulated", "Collision") == ["Collision", "Simulated"]
        assert titles_after("Dataset", "Tool") == ["Collision", "Simulated", "Tool"]
        assert titles_after("2016", "2018") == ["Collision", "Simulated", "Tool"]  # no year lies below another
