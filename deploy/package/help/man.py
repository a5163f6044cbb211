"""The man page of a command."""

import re
import textwrap

from commands import Command


def page_name(words: list[str]) -> str:
    """Return the name of a command's page. The shell has its older name, because stela-sql is another program."""
    return "stela-sql-client" if words == ["stela", "sql"] else "-".join(words)


def escaped(text: str) -> str:
    """Return text that roff prints as it is."""
    text = text.replace("\\", r"\e").replace("-", r"\-").replace("'", r"\(aq").replace("`", r"\(ga")
    return re.sub(r"^\.", r"\\&.", text, flags=re.MULTILINE)


def paragraphs(text: str) -> list[str]:
    """Return running text, in which examples and indented blocks keep their lines."""
    lines = []
    for paragraph in filter(None, text.strip().split("\n\n")):
        if paragraph.startswith("Example") or "\n " in paragraph:
            lines += [".PP", ".nf", escaped(paragraph), ".fi"]
        else:
            lines += [".PP", escaped(paragraph)]
    return lines


def page(command: Command, date: str) -> str:
    """Return the page, in roff."""
    name = page_name(command.words)
    summary = textwrap.shorten(command.about.partition("\n\n")[0].rstrip("."), 200, placeholder=" ...")
    lines = [f".TH {name.upper()} 1 {date} Stela", ".nh", ".ad l", ".SH NAME", rf"{name} \- {escaped(summary)}"]
    lines += [".SH SYNOPSIS", "\n.br\n".join(escaped(line.strip()) for line in command.usage.splitlines())]
    lines += [".SH DESCRIPTION", *paragraphs(command.about)]
    for heading, items in command.lists.items():
        lines.append(f".SH {heading.upper()}")
        for item in items:
            lines += [".TP", rf"\fB{escaped(item.term)}\fR", escaped(item.text)]
    if command.notes.strip():
        lines += [".SH NOTES", *paragraphs(command.notes)]
    related = [page_name(command.words[:-1]), *(page_name([*command.words, item.term]) for item in command.commands)]
    lines += [".SH SEE ALSO", *(f".BR {escaped(other)} (1)," for other in related if other)]
    return "\n".join([*lines, f".I /usr/share/doc/{command.words[0]}/docs", ""])
