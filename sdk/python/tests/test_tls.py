"""The rotation of TLS files."""

import os
import shutil
import subprocess

from weft._tls import TlsSource


def test_follows_a_rotation_and_keeps_the_last_usable_files(tmp_path, monkeypatch, caplog):
    for arguments in ("init --for-clients", "issue old --dns app", "issue new --dns app"):
        command = [os.environ.get("WEFT_BIN", "weft"), "ca", *arguments.split(), "--dir", tmp_path]
        subprocess.run(command, check=True, capture_output=True, timeout=120)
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
