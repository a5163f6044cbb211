"""Writes man pages and completions: ``main.py PROGRAM DIR``, where DIR stands for /usr/share."""

import os
import sys
import time
from pathlib import Path

import completions
import man
from commands import read


def main(program: str, share: str) -> None:
    """Write all files."""
    commands = list(read(program))
    date = time.strftime("%Y-%m-%d", time.gmtime(int(os.environ["SOURCE_DATE_EPOCH"])))
    files = {f"man/man1/{'-'.join(command.words)}.1": man.page(command, date) for command in commands}
    files["bash-completion/completions/stela"] = completions.bash(commands)
    files["zsh/vendor-completions/_stela"] = completions.zsh(commands)
    for name, text in files.items():
        path = Path(share, name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main(*sys.argv[1:])
