"""Writes man pages and completions: ``main.py PROGRAM DIR``, where DIR stands for /usr/share."""

import os
import subprocess
import sys
import time
from pathlib import Path

import man
from commands import read

COMPLETIONS = {
    "bash": "bash-completion/completions/stela",
    "zsh": "zsh/vendor-completions/_stela",
    "fish": "fish/vendor_completions.d/stela.fish",
}


def main(program: str, share: str) -> None:
    """Write all files."""
    commands = list(read(program))
    date = time.strftime("%Y-%m-%d", time.gmtime(int(os.environ["SOURCE_DATE_EPOCH"])))
    files = {f"man/man1/{man.page_name(command.words)}.1": man.page(command, date) for command in commands}
    if any(command.words == ["stela", "completions"] for command in commands):
        for shell, name in COMPLETIONS.items():
            files[name] = subprocess.check_output([program, "completions", shell], env={}, encoding="utf-8")
    for name, text in files.items():
        path = Path(share, name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main(*sys.argv[1:])
