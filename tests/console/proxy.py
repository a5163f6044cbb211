"""Runs nginx with the configuration that the manual recommends."""

import os
import re
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from harness import Processes, free_port, is_listening, wait_until

MANUAL = Path(__file__).parents[2] / "docs/operate/networks.md"
START_TIMEOUT_S = 15.0
# By default, nginx keeps these files in directories that only root may write.
TEMPORARY_PATHS = ["client_body", "fastcgi", "proxy", "scgi", "uwsgi"]


def _replace(pattern: str, replacement: str, text: str) -> str:
    replaced, count = re.subn(pattern, replacement, text)
    assert count == 1, f"the nginx example in {MANUAL.name} must match {pattern!r} once"
    return replaced


def _configuration(nameservers: list[str], prefix: str, port: int) -> str:
    """Returns the manual's example with these addresses, as a complete configuration file."""
    example = MANUAL.read_text().partition("```nginx\n")[2].partition("```")[0]
    servers = "".join(f"server {endpoint};\n" for endpoint in nameservers)
    example = _replace(r"( +server 10\.\S+;\n)+", servers, example)
    example = _replace(r"listen 80;", f"listen 127.0.0.1:{port};", example)
    example = _replace(r"location /stela/", f"location {prefix}/", example)

    paths = "".join(f"{name}_temp_path {name};\n" for name in TEMPORARY_PATHS)
    return f"daemon off;\nmaster_process off;\npid pid;\nevents {{}}\nhttp {{\naccess_log off;\n{paths}{example}}}\n"


@contextmanager
def reverse_proxy(nameservers: list[str], prefix: str) -> Iterator[str]:
    """Serves the nameservers under a path prefix, which may be empty. Yields the proxy's ``host:port``."""
    program = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")
    if program is None:
        sys.exit("nginx not found in PATH: apt-get install nginx")
    port = free_port()

    with tempfile.TemporaryDirectory() as directory, Processes(directory) as processes:
        Path(directory, "nginx.conf").write_text(_configuration(nameservers, prefix, port))
        nginx = processes.start("nginx", [program, "-p", directory, "-c", "nginx.conf", "-e", "stderr"])
        wait_until("nginx listens or exits", lambda: is_listening(port) or nginx.poll() is not None, START_TIMEOUT_S)
        assert nginx.poll() is None, f"nginx did not start: {processes.log('nginx').read_text()}"
        yield f"127.0.0.1:{port}"
