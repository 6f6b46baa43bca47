"""Decides which files of a folder the patterns of --exclude and --include mean
(docs/user/uploading.md#what-is-left-out)."""

# A Path drops the slashes and dots of a pattern, and raises errors for one that is no path.
# ruff: noqa: PTH110, PTH111, PTH112, PTH121

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from difflib import get_close_matches
from fnmatch import fnmatchcase
from functools import cached_property
from pathlib import Path
from typing import Callable, Optional

from pathspec import GitIgnoreSpec

from nsync.common.wording import ALIKE
from nsync.errors import ConfigError
from nsync.records.doubts import Doubt, Kind, is_any_with_extension
from nsync.records.true_names import composed

MEANT_MAX = 10
"""Limits the names that are offered for a pattern which matches nothing."""

_BETWEEN_PATTERNS = r"[\s,;|:{}]"

OnSkipped = Callable[[str, str], object]
"""A function that gets the path and the kind of what an upload leaves out."""


class FileChoice:
    """Judges paths by the patterns of .gitignore. `top` is a file or folder that was named. `inner`
    is a path below it, and ends with a slash if it is a folder."""

    def __init__(
        self, exclude: Sequence[str] = (), include: Sequence[str] = (), on_excluded: Optional[OnSkipped] = None
    ) -> None:
        for patterns in (exclude, include):
            if isinstance(patterns, str):
                raise TypeError(f"the patterns should be a list, such as [{patterns!r}]")
        self._exclude, self._include, self._on_excluded = _Exclusions(exclude), _Patterns(include), on_excluded
        # One with ! matches nothing by itself.
        self._specific = {pattern: _Patterns([pattern]) for pattern in include if _is_specific(pattern)}
        self._used: set[str] = set()
        self._names: set[str] = set()
        self._excluded_folders: list[tuple[str, str, str]] = []
        self._excluded_tops: set[str] = set()
        self._in_folder: dict[str, _Exclusions] = {}
        self._tops_by_real_path: dict[str, list[str]] = {}

    def add_top(self, top: str, shown: str) -> None:
        """Prepares for a named path. `shown` is its name in the dataset, if it has one. All must be
        added first, since a link can lead from one to another."""
        patterns = self._exclude.patterns
        self._tops_by_real_path.setdefault(os.path.realpath(top), []).append(top)
        if os.path.isdir(top):
            self._in_folder[top] = _Exclusions(patterns, lambda pattern: _without_folder(pattern, top, shown))
        # A shell turns `muons/*` into paths, and `muons/private/` is then one of them.
        paths = [pattern for pattern in patterns if _is_path_of(pattern, top)]
        if shown and (matching := [*self._exclude.matching(shown), *paths]):
            self._used.update(matching)
            self._excluded_tops.add(top)

    def excludes(self, top: str, path: str, inner: str) -> bool:
        """Tells whether a pattern leaves out a path, and reports that."""
        is_excluded = top in self._excluded_tops if path == top else self._matches(top, inner)
        if self._exclude.patterns:
            self._names.add(Path(inner).name + ("/" if inner.endswith("/") else ""))
        if is_excluded and (inner.endswith("/") or (path == top and top in self._in_folder)):
            self._excluded_folders.append((top, path, inner))
        if is_excluded:
            self.report_excluded(path)
        return is_excluded

    def report_excluded(self, path: str) -> None:
        """Tells the user that a path is left out."""
        if self._on_excluded is not None:
            self._on_excluded(path, "excluded")

    def _matches(self, top: str, inner: str) -> bool:
        matching = self._in_folder[top].matching(inner)
        self._used.update(matching)
        return bool(matching)

    def excludes_target(self, target: Path) -> bool:
        """Tells whether a pattern leaves out the real path to which a link leads."""
        if not self._exclude.patterns:
            return False
        for above in (target, *target.parents):
            for top in self._tops_by_real_path.get(str(above), ()):
                if top in self._excluded_tops and not Path(top).is_symlink():
                    return True
                # No pattern with ! brings back a file whose folder is excluded.
                if any(self._matches(top, inner) for inner in _inner_paths(above, target)):
                    return True
        return False

    def includes(self, doubt: Doubt, *paths: str) -> bool:
        """Tells whether the user wants a file with one of these paths in spite of a doubt. A
        pattern for all files, or for a folder above a secret, does not name that secret. Below a
        secret folder, only the path from that folder on names a file, without a wildcard."""
        if doubt.kind is not Kind.SECRET:
            return any(map(self._include.match, paths))
        secret, *below = composed(paths[0]).split("/")[doubt.subject.count("/") :]
        if below:
            return any(secret in _literal_end(pattern) for pattern in self._including(paths))
        return self.names(*paths)

    def names(self, *paths: str) -> bool:
        """Tells whether a pattern of --include ends with the name of a file, as `*.pem` can."""
        name = _last_name(paths[0])
        return any(fnmatchcase(name, _last_name(pattern)) for pattern in self._including(paths))

    def spells_out(self, *paths: str) -> bool:
        """Tells whether a pattern of --include ends with the name of a file, without a wildcard."""
        name = _last_name(paths[0])
        return any(_literal_end(pattern)[-1:] == [name] for pattern in self._including(paths))

    def _including(self, paths: Sequence[str]) -> list[str]:
        """Returns the specific patterns of --include that match a file with one of these paths."""
        if not any(map(self._include.match, paths)):
            return []
        return [pattern for pattern, lines in self._specific.items() if any(map(lines.match, paths))]

    def unused(self) -> dict[str, list[str]]:
        """Returns the patterns that have matched nothing in the search, each with the patterns for
        all names that it may have meant."""
        if any(not pattern.startswith("*.") for pattern in self._unused()):
            self._search_excluded_folders()
        return {pattern: self._meant_by(pattern) for pattern in self._unused()}

    def missed_by_capitals(self, inners: Iterable[str]) -> dict[str, str]:
        """Returns the paths that a pattern would leave out if capitals did not count, each with
        that pattern. An `unused` one is reported as that, and in `[A-Z]` capitals are meant."""
        unused = [pattern for pattern in self._unused() if not is_any_with_extension(pattern)]
        patterns = [pattern for pattern in self._exclude.patterns if pattern not in unused and "[" not in pattern]
        if not patterns:
            return {}
        as_typed = {pattern.casefold(): pattern for pattern in patterns}
        folded = _Exclusions(list(as_typed))
        return {inner: as_typed[matching[0]] for inner in inners if (matching := folded.matching(inner.casefold()))}

    def _meant_by(self, pattern: str) -> list[str]:
        """Finds the names that are like a part of a pattern. A part that no name matches is the
        slip; if there is none, the last part is at another depth. Returns all of them or none,
        since a choice could miss the right one."""
        parts = [part for part in composed(pattern).split("/") if _is_specific(part)]
        names = {name: composed(name).rstrip("/") for name in self._names}
        slips = [part for part in reversed(parts) if not any(fnmatchcase(name, part) for name in names.values())]
        folded = {name: plain.casefold() for name, plain in names.items()}
        for part in map(str.casefold, [*slips, *parts[-1:]]):
            alike = {name for name in folded.values() if fnmatchcase(name, part)}
            if not alike and not part.startswith("*."):
                alike = set(get_close_matches(part, set(folded.values()), MEANT_MAX + 1, ALIKE))
            if any(set(re.findall(_BETWEEN_PATTERNS, part)).difference(name) for name in alike):
                return []  # these are several patterns in one, and one name would stand for them all
            if meant := sorted(escaped(name) for name in folded if folded[name] in alike):
                return meant if len(meant) <= MEANT_MAX else []
        return []

    def _unused(self) -> list[str]:
        """A pattern with ! is not meant to leave anything out, unless a path begins like that."""
        return [
            pattern
            for pattern in dict.fromkeys(self._exclude.patterns)
            if pattern not in self._used and (not pattern.startswith("!") or os.path.exists(pattern.split("/")[0]))
        ]

    def _search_excluded_folders(self) -> None:
        """Notes the patterns that match only within a folder which another one leaves out."""
        for top, path, inner in self._excluded_folders:
            for below in Path(path).rglob("*"):
                self._matches(top, f"{inner}{below.relative_to(path)}{'/' if os.path.isdir(below) else ''}")


def _last_name(pattern: str) -> str:
    return composed(pattern.rstrip("/").rpartition("/")[2])


def _is_specific(pattern: str) -> bool:
    """Tells whether the last name of a pattern has a letter or digit outside its wildcards."""
    return any(map(str.isalnum, re.sub(r"\[.*?\]", "", _last_name(pattern))))


def _literal_end(pattern: str) -> list[str]:
    """Returns the names that a pattern has after its last wildcard."""
    names: list[str] = []
    for name in composed(pattern).replace("[ ]", " ").rstrip("/").split("/"):
        has_wildcard = re.search(r"[*?[]", re.sub(r"\\.", "", name))
        names = [] if has_wildcard else [*names, _unescaped(name)]
    return names


def _unescaped(pattern: str) -> str:
    return re.sub(r"\\(.)", r"\1", pattern)


def escaped(path: str) -> str:
    """Returns the pattern that matches a path literally."""
    return re.sub(r"[][*?\\]|^[!#]", r"\\\g<0>", path).replace(" ", "[ ]")


def _inner_paths(folder: Path, target: Path) -> Iterator[str]:
    """Yields each path on the way down from a folder to a target."""
    inner = ""
    for name in target.relative_to(folder).parts:
        inner += f"{name}/" if (folder / inner / name).is_dir() else name
        yield inner


def _without_folder(pattern: str, top: str, shown: str) -> Iterator[str]:
    """Yields what a pattern means inside a folder, if it begins with that folder and continues
    below it: `muons/private/` gives `/private/`. A wildcard never stands for the folder."""
    if pattern.startswith("!"):
        return
    for slash in re.finditer("(?<=.)/+", pattern):
        start, rest = pattern[: slash.start()], os.path.normpath(pattern[slash.end() :])
        if rest != "." and any(_is_folder(spelling, top, shown) for spelling in (start, _unescaped(start))):
            line = f"/{rest}/" if pattern.endswith("/") else f"/{rest}"
            yield line
            yield escaped(line)  # a completed path, such as `run[1]`


def _is_folder(spelling: str, top: str, shown: str) -> bool:
    """Tells whether a text names a folder: as it is typed or shown, or by any other path."""
    names = [top, shown] if shown else [top]
    if not os.path.lexists(f"{top}/{Path(top).name}"):  # or else the pattern means that subfolder
        names.append(Path(top).name)
    if Path(composed(spelling)) in (Path(composed(name)) for name in names):
        return True
    return _is_same_path(spelling, top)


def _is_path_of(pattern: str, top: str) -> bool:
    """Tells whether a pattern is the whole path of `top`, and more than its name."""
    folder, name = os.path.split(pattern.rstrip("/"))
    if folder in ("", ".") or pattern.startswith("!"):
        return False
    return composed(name) == composed(Path(top).name) and _is_same_path(folder, str(Path(top).parent))


def _is_same_path(spelling: str, path: str) -> bool:
    spelling = os.path.expanduser(spelling)  # no shell does that in --exclude=~/muons/private
    return os.path.exists(spelling) and os.path.samefile(spelling, path)


class _Exclusions:
    """Finds the patterns that leave a path out. The `further_lines` of a pattern stand at its place
    in the order."""

    def __init__(
        self, patterns: Sequence[str], further_lines: Callable[[str], Iterable[str]] = lambda pattern: ()
    ) -> None:
        self.patterns = list(patterns)
        self._lines = {pattern: [pattern, *further_lines(pattern)] for pattern in self.patterns}
        self._all = _Patterns([line for pattern in self.patterns for line in self._lines[pattern]])

    @cached_property
    def _each(self) -> dict[str, _Patterns]:
        return {pattern: _Patterns(lines) for pattern, lines in self._lines.items()}

    def matching(self, inner: str) -> list[str]:
        if not self._all.match(inner):
            return []
        return [pattern for pattern, lines in self._each.items() if lines.match(inner)]


class _Patterns:
    """Matches a folder like a file of its name, since the library is exact only for files."""

    def __init__(self, patterns: Collection[str]) -> None:
        patterns = [composed(re.sub(r"^(!?)\./", r"\1/", pattern)) for pattern in patterns]  # git ignores ./NAME
        try:
            self._of_files = GitIgnoreSpec.from_lines(patterns)
            self._of_folders = GitIgnoreSpec.from_lines(pattern.rstrip("/") for pattern in patterns)
        except (ValueError, re.error) as error:
            raise ConfigError(f"this is not a pattern as .gitignore has them: {error}") from error

    def match(self, inner: str) -> bool:
        spec = self._of_folders if inner.endswith("/") else self._of_files
        return bool(spec.match_file(composed(inner.rstrip("/"))))
