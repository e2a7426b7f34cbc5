"""A relative TLS path is found in the working directory, or beside the settings file."""

from pathlib import Path

import pytest

from distjob.config import load

SECTIONS = {
    "redis": "url: 'rediss://localhost'",
    "etcd": "endpoints: ['https://localhost:2379']",
    "zookeeper": "tls: true",
}


@pytest.fixture(params=SECTIONS)
def settings(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    file = Path("etc/distjob.yaml")
    file.parent.mkdir()
    files = "ca_file: tls.pem, cert_file: tls.pem, key_file: tls.pem"
    file.write_text(f"{request.param}: {{{SECTIONS[request.param]}, {files}}}")
    return file


def paths_in(file):
    section = load(file).section
    return {section.ca_file, section.cert_file, section.key_file}


def test_file_beside_the_settings_is_found_from_any_directory(settings, tmp_path):
    (settings.parent / "tls.pem").touch()
    assert paths_in(settings) == {str(tmp_path / "etc/tls.pem")}


@pytest.mark.parametrize("also_beside", [False, True])
def test_file_in_the_working_directory_comes_first(settings, caplog, also_beside):
    Path("tls.pem").touch()
    if also_beside:
        (settings.parent / "tls.pem").touch()
    assert paths_in(settings) == {"tls.pem"}
    assert ("the file in the working directory is used" in caplog.text) == also_beside
