"""The reading and the rotation of TLS and token files."""

import os
import shutil
import subprocess

import pytest

from weft import WeftError
from weft._config import Config
from weft._tls import TlsSource


def issue_certificates(directory):
    for arguments in ("init --for-clients", "issue old --dns app", "issue new --dns app"):
        command = [os.environ.get("WEFT_BIN", "weft"), "ca", *arguments.split(), "--dir", directory]
        subprocess.run(command, check=True, capture_output=True, timeout=120)


def test_files_are_utf_8_with_any_mark_and_line_ends(tmp_path):
    issue_certificates(tmp_path)
    (tmp_path / "token").write_text("weft_secret\n")
    names = {"tls_ca": "ca.pem", "tls_cert": "old.pem", "tls_key": "old.key", "token_file": "token"}
    options = {option: tmp_path / name for option, name in names.items()}
    plain = Config("node:7400", options)
    for path in options.values():
        path.write_text(path.read_text(), encoding="utf-8-sig", newline="\r\n")
    saved = Config("node:7400", options)
    assert saved.tls.current().pems == plain.tls.current().pems
    assert saved.tokens.metadata() == (("weft-token", "weft_secret"),)

    for option, path in options.items():
        (tmp_path / "utf-16").write_text(path.read_text("utf-8-sig"), encoding="utf-16")
        with pytest.raises(WeftError, match=f"{option} .* is not valid UTF-8"):
            Config("node:7400", {**options, option: tmp_path / "utf-16"})


def test_follows_a_rotation_and_keeps_the_last_usable_files(tmp_path, monkeypatch, caplog):
    issue_certificates(tmp_path)
    monkeypatch.chdir(tmp_path)
    source = TlsSource("ca.pem", "old.pem", "old.key")
    monkeypatch.chdir("/")
    first = source.current()

    shutil.copy(tmp_path / "new.pem", tmp_path / "old.pem")
    assert source.current() is first
    (tmp_path / "old.key").unlink()
    assert source.current() is first
    assert caplog.text.count("keeping the previous TLS files") == 1

    shutil.copy(tmp_path / "new.key", tmp_path / "old.key")
    assert source.current().pems.certificate == (tmp_path / "new.pem").read_bytes()
