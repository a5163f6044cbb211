"""Copies an image archive without the random names that buildah gives to a build: normalize.py NAME IN.tar OUT.tar."""

import hashlib
import io
import json
import re
import sys
import tarfile
from typing import Any


def read(archive: tarfile.TarFile, name: str) -> Any:
    """Returns the content of a JSON file."""
    file = archive.extractfile(name)
    if file is None:
        sys.exit(f"{name} is not a file in the image")
    return json.load(file)


def add(archive: tarfile.TarFile, name: str, content: bytes) -> None:
    """Adds a file without a time and an owner."""
    header = tarfile.TarInfo(name)
    header.size = len(content)
    archive.addfile(header, io.BytesIO(content))


def normalize(name: str, source: tarfile.TarFile, target: tarfile.TarFile) -> None:
    """Copies the image, and tags it with its version, too."""
    [manifest] = read(source, "manifest.json")
    image = read(source, manifest["Config"])
    for field in ("container", "container_config", "parent"):
        image.pop(field, None)
    image["config"]["Hostname"] = ""
    for step in image["history"]:
        step["created_by"] = re.sub(r":[0-9a-f]{64}", "", step.get("created_by", ""))
    config = json.dumps(image, sort_keys=True).encode()
    manifest["Config"] = f"{hashlib.sha256(config).hexdigest()}.json"
    version = image["config"]["Labels"]["org.opencontainers.image.version"]
    manifest["RepoTags"] = [f"localhost/{name}:latest", f"localhost/{name}:{version}"]
    add(target, "manifest.json", json.dumps([manifest]).encode())
    add(target, manifest["Config"], config)
    for layer in manifest["Layers"]:
        target.addfile(source.getmember(layer), source.extractfile(layer))


if __name__ == "__main__":
    with tarfile.open(sys.argv[2]) as built, tarfile.open(sys.argv[3], "w") as out:
        normalize(sys.argv[1], built, out)
