"""Tests the checks before publishing (R9.9)."""

from dataclasses import replace

from nsync.records.doubts import LISTED_MAX, File, Kind, Lifetime, Publication, causes, doubts

NOW_MS = 1_781_524_800_000  # 2026-06-15, 12:00 UTC
DOUBTFUL = Publication(
    document={"access_right": "closed", "distribution": {"number_files": 9, "size": 900}},
    files=[
        File("a.root"),
        File("store.zarr/.zarray"),
        File(".git/HEAD"),
        File(".git/config"),
        File(".cache/lab/charter.json", secret=(".cache/lab", "state folder of nsync")),
        File("notes/.draft"),
        File("b.root", link="/home/ada/b.root"),
    ],
    unused_excludes={"private/": ["/Private/"], "*.tmp": [], "*.tar.gz": []},
    lifetimes=[Lifetime("lab:a.root", "2026-06-16 00:00 UTC", "run: true", is_of_rule=True)],
    amount=(7, 700),
)


def found(publication, before=None):
    return [(doubt.kind, doubt.subject) for doubt in doubts(publication, NOW_MS, before)]


def test_all_doubts_are_listed_at_once():
    assert found(DOUBTFUL) == [
        (Kind.SECRET, ".git"),
        (Kind.SECRET, ".cache/lab"),
        (Kind.HIDDEN, "notes/.draft"),
        (Kind.LINK, "b.root"),
        (Kind.EXCLUDE, "private/"),
        (Kind.RESTRICTED, "access_right = 'closed'"),
        (Kind.LIFETIME, "the last rule of lab:a.root"),
        (Kind.INCOMPLETE, "distribution"),
    ]


def test_of_private_data_only_secrets_are_refused():
    assert found(replace(DOUBTFUL, is_private=True)) == [(Kind.SECRET, ".git"), (Kind.SECRET, ".cache/lab")]


def test_a_correction_is_refused_only_for_the_doubt_that_it_adds():
    assert found(replace(DOUBTFUL, document={**DOUBTFUL.document, "title": "Muons"}), before=DOUBTFUL) == []
    embargoed = replace(DOUBTFUL, document={**DOUBTFUL.document, "embargo_date": "2099-01-01"})
    assert found(embargoed, before=DOUBTFUL) == [(Kind.RESTRICTED, "embargo_date = '2099-01-01'")]


def test_many_doubts_of_one_kind_do_not_hide_another_kind():
    files = [File(f".{number}") for number in range(LISTED_MAX + 5)]
    *hidden, rest, last = causes(doubts(Publication({"embargo": True}, files), NOW_MS))
    assert len(hidden) == LISTED_MAX
    assert "5 more" in rest
    assert "embargo" in last
