"""``python -m stela demo``: runs the ``stela`` binary from the wheel, or else from ``PATH``."""

import os
import shutil
import sys
from pathlib import Path


def main() -> None:
    """Replace this process with the binary."""
    bundled = Path(__file__).parent / "bin" / "stela"
    binary = str(bundled) if bundled.exists() else shutil.which("stela")
    if binary is None:
        sys.exit("this wheel was built without the stela binary: build it with python/build, or add stela to PATH")
    os.execv(binary, ["stela", *sys.argv[1:]])


if __name__ == "__main__":
    main()
