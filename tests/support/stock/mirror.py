"""Local sources for apt and pip, so that a host without a network can install distjob itself."""

from __future__ import annotations

import hashlib
import shutil
import sys
import tempfile
import tomllib
from pathlib import Path

from compat.releases import ROOT
from support.stock import images

USE = r"""
rm -f /etc/apt/sources.list.d/*
echo 'deb [trusted=yes] file:/opt/apt ./' >/etc/apt/sources.list
printf '[global]\nno-index = true\nfind-links = /opt/pip\n' >/etc/pip.conf
"""
"""Makes a host use the result of `build`, which it has at /opt."""


def build(*packages: str) -> Path:
    """Return a folder for /opt, with Debian's ``packages`` and distjob's Python requirements."""
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())
    extras = settings["project"]["optional-dependencies"]
    requirements = (
        *settings["build-system"]["requires"],
        *settings["project"]["dependencies"],
        *extras["cli"],
        *extras["redis"],
        *("setuptools", "wheel"),  # these build libvirt-python
    )
    root = images.system()

    def download(opt: Path) -> None:
        version = images.run("chroot", root, "/usr/bin/python3", "-V").split()[1]
        images.run(
            *(sys.executable, "-m", "pip", "download", "-q", "--only-binary=:all:"),
            *("--python-version", version, "-d", opt / "pip", *requirements),
        )
        with tempfile.TemporaryDirectory() as name:
            apt = _apt_for(root, state := Path(name))
            images.run(*apt, "update")
            images.run(*apt, "install", "--download-only", "--no-install-recommends", *packages)
            _make_repository(state / "archives", opt / "apt")
            # pip would need libvirt's headers on this machine, even to download the source.
            images.run(*apt, "source", "--download-only", "libvirt-python", cwd=state)
            [source] = state.glob("*.orig.tar.?z")
            shutil.copy(source, opt / "pip" / source.name.replace("_", "-").replace(".orig", ""))

    return images.cached("mirror", repr((root.name, packages, requirements)).encode(), download)


def _apt_for(root: Path, state: Path) -> list[str]:
    """Return an apt-get that selects packages for the system ``root``, and writes to ``state``."""
    state.chmod(0o755)  # apt downloads as its own user
    for folder in "lists/partial", "archives/partial", "empty":
        (state / folder).mkdir(parents=True)
    sources = (root / "etc/apt/sources.list").read_text()
    (state / "sources.list").write_text(sources + sources.replace("deb ", "deb-src "))
    options = {
        "Dir::Cache": state,
        "Dir::State": state,
        "Dir::State::status": shutil.copy(root / "var/lib/dpkg/status", state),
        "Dir::Etc::SourceList": state / "sources.list",
        "Dir::Etc::SourceParts": state / "empty",
        "Dir::Etc::PreferencesParts": state / "empty",
        # That user may be unable to enter the home folder, which has the system.
        "Dir::Etc::TrustedParts": shutil.copytree(root / "etc/apt/trusted.gpg.d", state / "keys"),
    }
    return ["apt-get", "-qq", *(f"-o{name}={value}" for name, value in options.items())]


def _make_repository(downloads: Path, folder: Path) -> None:
    folder.mkdir()
    with (folder / "Packages").open("w") as index:
        for file in downloads.glob("*.deb"):
            name, data = f"{file.name.partition('_')[0]}.deb", file.read_bytes()
            (folder / name).write_bytes(data)
            index.write(
                f"{images.run('dpkg-deb', '--field', file)}\nFilename: ./{name}\n"
                f"Size: {len(data)}\nSHA256: {hashlib.sha256(data).hexdigest()}\n\n"
            )
