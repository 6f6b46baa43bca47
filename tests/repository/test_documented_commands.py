"""Tests that each command in the documents exists, with these options, and each one that a text of
nsync recommends. Nothing is run."""

from __future__ import annotations

import re
from pathlib import Path

import click
import pytest

import nsync
from tests.support.documentation import DOCUMENTS, ROOT, commands, commands_in_texts

command_line = pytest.importorskip("rucio.cli.command")


def programs() -> dict[str, click.Command]:
    from nsync.cli.main import cli

    return {"nsync": cli, "rucio": command_line.main}


def problem(words: list[str]) -> str | None:
    """Returns what is wrong with a command, or None. Its arguments may be missing, and may stand
    for others, such as NAME."""
    name, *arguments = words
    command, context = programs()[name], None
    while True:
        context = click.Context(command, parent=context, info_name=name)
        try:
            options, rest, _ = command.make_parser(context).parse_args(arguments)
            for parameter in command.get_params(context):
                check_choice(parameter, options.get(parameter.name or ""), context)
        except click.UsageError as error:
            if "requires an argument" in error.format_message():
                return None
            return f"{' '.join(words)}: {error.format_message()}"
        if not rest:
            return None
        if not isinstance(command, click.Group):
            return f"{' '.join(words)}: {rest[0]!r} is too much"
        name, *arguments = rest
        if name.isupper():
            return None
        found = command.get_command(context, name)
        if found is None:
            return f"{' '.join(words)}: there is no {name!r}"
        command = found


def check_choice(parameter: click.Parameter, value: object, context: click.Context) -> None:
    """Raises BadParameter if a parameter has only some values, and this is none of them."""
    if isinstance(parameter.type, click.Choice):
        for one in value if isinstance(value, (list, tuple)) else [value]:
            if isinstance(one, str) and re.search("[a-z]", one):
                parameter.type.convert(one, parameter, context)


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_each_command_in_a_document_exists(document: Path) -> None:
    assert [wrong for words in commands(document) if (wrong := problem(words))] == []


def test_each_command_in_a_message_or_docstring_exists() -> None:
    modules = sorted(Path(nsync.__file__).parent.rglob("*.py"))
    found = {path.name: list(commands_in_texts(path)) for path in modules}
    wrong = {name: [text for words in listed if (text := problem(words))] for name, listed in found.items()}
    assert {name: texts for name, texts in wrong.items() if texts} == {}
    assert sum(map(len, found.values())) > 100


def test_many_commands_are_found() -> None:
    assert sum(len(list(commands(document))) for document in DOCUMENTS) > 200


@pytest.mark.parametrize(
    ("written", "said"),
    [
        ("`nsync status --jsno`", "No such option"),
        ("`nsync did lst`", "there is no 'lst'"),
        ("`nsync query a b`", "'b' is too much"),
        ('    $ echo && eval "$(nsync logn atlas)"', "there is no 'logn'"),
        ("    docker compose exec cms-nsync nsync did list --hme", "No such option"),
        ("```console\natlas$ rucio rse attribute set RSE --keys OpenData\n```", "No such option"),
        ("`rucio did add --type datset SCOPE:NAME`", "'datset' is not one of"),
    ],
)
def test_planted_mistakes_are_found(written: str, said: str, tmp_path: Path) -> None:
    document = tmp_path / "page.md"
    document.write_text(f"# Title\n\n{written}\n")
    (words,) = commands(document)
    assert said in (problem(words) or "")
