"""Judges the differences of a run by the lists of known ones, and prints the result."""

from pathlib import Path

from cases import CaseError
from differences import Known

LISTS = "intended.yaml", "gaps.yaml"
LINE_WIDTH = 400


class Verdict:
    def __init__(self, found: list[str], known: list[Known], errors: list[CaseError]) -> None:
        self._found = found
        self._known = known
        self._errors = errors
        self._listed = {line: [entry for entry in known if entry.matches(line)] for line in found}
        self._used = {entry for entries in self._listed.values() for entry in entries}

    def stale(self, played: list[str], *, complete: bool) -> list[Known]:
        """The entries that no longer occur. One with a wildcard in its case may be about a case that did not run."""
        all_played = complete and not self._errors
        return [entry for entry in self._known if entry not in self._used and (all_played or any(map(entry.concerns, played)))]

    def report(self, scope: str, stale: list[Known], log: Path) -> bool:
        """Prints what is wrong and a summary, and writes all differences to the log. Returns whether the test passed."""
        files = {line: entries[0].file if entries else "unlisted" for line, entries in self._listed.items()}
        unlisted = [line for line in self._found if not self._listed[line]]
        log.write_text("".join(f"{files[line]} {line}\n" for line in self._found))

        for line in unlisted:
            print("unlisted:", line if len(line) <= LINE_WIDTH else line[:LINE_WIDTH] + "*")
        for entry in stale:
            print(f"no longer occurs, remove it from {entry.file}: {entry.pattern}")
        for error in self._errors:
            print("error:", error)

        print(f"parity: {scope}, {len(self._found)} differences in {log}")
        for name in LISTS:
            reasons = {entry.reason for entry in self._used if entry.file == name}
            print(f"parity: {name}: {list(files.values()).count(name)} differences, {len(reasons)} reasons")
        print(f"parity: {len(unlisted)} unlisted, {len(stale)} no longer occur, {len(self._errors)} errors")
        return not (unlisted or stale or self._errors)
