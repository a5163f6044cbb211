"""The commands and flags of the program, read from what it prints for ``--help``."""

import re
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

LISTS = re.compile(r"(Commands|Arguments|Options|Flags.*):")
# The description of an item follows it on the same line, or on lines that are indented further.
ITEM = re.compile(r" {2,6}(\S.*?)(?: {2,}(.*))?")


@dataclass
class Item:
    """A flag, an argument or a command in a list."""

    term: str
    text: str

    @property
    def flag(self) -> str:
        """The long name with its dashes. Empty if the item is not a flag."""
        found = re.match(r"(?:-\w, )?(--[\w-]+)", self.term)
        return found[1] if found else ""


@dataclass
class Command:
    """The help of one command."""

    words: list[str]
    about: str
    usage: str
    lists: dict[str, list[Item]] = field(default_factory=dict)
    notes: str = ""

    @property
    def commands(self) -> list[Item]:
        """The subcommands."""
        return [item for item in self.lists.get("Commands", []) if item.term != "help"]

    @property
    def flags(self) -> list[Item]:
        """The command's flags."""
        return [item for items in self.lists.values() for item in items if item.flag]


def parse(words: list[str], text: str) -> Command:
    """Read a help text, in the layout of the flag table or in that of clap."""
    about, _, rest = text.partition("Usage: ")
    usage, _, rest = rest.partition("\n\n")
    command = Command(words, about.strip(), usage)
    items: list[Item] | None = None
    for line in rest.splitlines():
        if heading := LISTS.fullmatch(line):
            items = command.lists.setdefault(heading[1], [])
        elif items is None or line[:1].strip():
            items = None
            command.notes += line + "\n"
        elif item := ITEM.fullmatch(line):
            items.append(Item(item[1], " ".join((item[2] or "").split())))
        elif items:
            items[-1].text = " ".join(f"{items[-1].text} {line}".split())
    listed = set(re.findall(r"^ {2,6}(?:-\w, )?(--[\w-]+)", text.partition("\nExample")[0], re.MULTILINE))
    missed = (listed | {"--help"}) - {item.flag for item in command.flags}
    if missed:
        raise SystemExit(f"{' '.join(words)} --help has a new layout: make {__file__} find {sorted(missed)}")
    return command


def read(program: str, *words: str) -> Iterator[Command]:
    """Return this command and all its subcommands, recursively."""
    # The help depends on the environment, and on the width of a terminal.
    done = subprocess.run(
        [program, *words, "--help"], env={}, stdin=subprocess.DEVNULL, capture_output=True, check=True, text=True
    )
    command = parse([Path(program).name, *words], done.stdout)
    yield command
    for item in command.commands:
        yield from read(program, *words, item.term)
