"""Makes many small datasets at once, with the cases that do not go into a sheet among them."""

from __future__ import annotations

from collections.abc import Sequence

from rucio.db.sqla.constants import DIDType, OpenDataDIDState

from tests.support.databases.instances import Instance


def files_of(number: int, prefix: str = "d") -> list[str]:
    """Returns the names of the one to three files of a dataset."""
    return [f"{prefix}{number:03}.f{index}" for index in range(1 + number % 3)]


def add_small_datasets(at: Instance, scope: str, count: int, prefix: str = "d") -> list[str]:
    """Makes open datasets with their files. Returns the names of the datasets."""
    at.add_files(scope, [name for number in range(count) for name in files_of(number, prefix)])
    names = [f"{prefix}{number:03}" for number in range(count)]
    for number, name in enumerate(names):
        at.add_did(scope, name)
        at.attach(scope, name, [(scope, file) for file in files_of(number, prefix)])
    return names


def make_public(at: Instance, scope: str, names: Sequence[str]) -> None:
    """Closes collections, and makes them PUBLIC."""
    for name in names:
        at.set_open(scope, name, False)
        at.add_open_data(scope, name)
        at.set_open_data(scope, name, state=OpenDataDIDState.PUBLIC)


def add_all_cases(at: Instance, scope: str, count: int = 9) -> None:
    """Makes PUBLIC datasets from d003 on. d000 is not PUBLIC, and d001 and d002 lie two levels
    below a PUBLIC container. A file of d004 is also in d005, and one of d005 also in d000. d006 is
    reopened and gets a late file. A file of d008 is hidden, which no sheet can say."""
    names = add_small_datasets(at, scope, count)
    at.attach(scope, "d005", [(scope, "d004.f0")])
    at.attach(scope, "d000", [(scope, "d005.f0")])
    for container, content in (("inner", names[1:3]), ("outer", ["inner"])):
        at.add_did(scope, container, DIDType.CONTAINER)
        at.attach(scope, container, [(scope, name) for name in content])
    make_public(at, scope, ["outer", *names[3:]])
    at.set_open(scope, "d006", True)
    at.add_files(scope, ["late"])
    at.attach(scope, "d006", [(scope, "late")])
    at.edit("UPDATE dids SET hidden = true WHERE name = 'd008.f1'")
