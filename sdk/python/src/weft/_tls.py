"""The TLS credentials of each connection, which follow changes of their files."""

import os
import pkgutil
import ssl
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from ._errors import WeftError, invalid
from ._tasks import log

FilePath = str | os.PathLike[str]


class PemSet(NamedTuple):
    """The contents of the files, in the order of the arguments of `grpc.ssl_channel_credentials`."""

    authority: bytes | None
    key: bytes | None
    certificate: bytes | None


class TlsCredentials(NamedTuple):
    pems: PemSet
    context: ssl.SSLContext


def read_text(name: str, path: FilePath) -> str:
    """Reads the UTF-8 file of the option `name`, without its byte order mark."""
    try:
        return Path(path).read_text(encoding="utf-8-sig")
    except OSError as error:
        raise invalid(f"cannot read {name} {os.fspath(path)!r}: {error.strerror}") from None
    except UnicodeDecodeError:
        raise invalid(f"{name} {os.fspath(path)!r} is not valid UTF-8: save it as UTF-8") from None


def _read_pem(name: str, path: Path | None) -> bytes | None:
    if not path:
        return None
    content = read_text(name, path)
    if "-----BEGIN" not in content:
        raise invalid(f"{name} {os.fspath(path)!r} is not a PEM file")
    # `ssl` accepts only ASCII, but the comments of a CA bundle can have other characters.
    return content.encode("ascii", "replace")


def _trust_default_roots(context: ssl.SSLContext) -> None:
    """Trusts the CAs that grpcio trusts, which an image without system certificates still has."""
    if path := os.environ.get("GRPC_DEFAULT_SSL_ROOTS_FILE_PATH"):
        context.load_verify_locations(path)
        return
    context.load_default_certs()
    with suppress(OSError):
        if bundled := pkgutil.get_data("grpc._cython", "_credentials/roots.pem"):
            context.load_verify_locations(cadata=bundled.decode("ascii", "ignore"))


class TlsSource:
    """Reads the files again for each connection, and keeps the last usable set during a rotation."""

    def __init__(self, authority: FilePath | None, certificate: FilePath | None, key: FilePath | None) -> None:
        if bool(certificate) != bool(key):
            raise invalid("a client certificate needs both tls_cert and tls_key")
        # A daemon may change its working directory later.
        self._authority, self._certificate, self._key = (
            Path(path).absolute() if path else None for path in (authority, certificate, key)
        )
        self.has_client_certificate = bool(certificate)
        self._credentials = self._load(self._read())
        self._is_unusable = False

    def current(self) -> TlsCredentials:
        try:
            if (pems := self._read()) != self._credentials.pems:
                self._credentials = self._load(pems)
            self._is_unusable = False
        except WeftError as error:
            if not self._is_unusable:
                log.warning("keeping the previous TLS files: %s", error.message)
            self._is_unusable = True
        return self._credentials

    def _read(self) -> PemSet:
        return PemSet(
            authority=_read_pem("tls_ca", self._authority),
            certificate=_read_pem("tls_cert", self._certificate),
            key=_read_pem("tls_key", self._key),
        )

    def _load(self, pems: PemSet) -> TlsCredentials:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.set_alpn_protocols(["h2"])
        try:
            if pems.authority:
                context.load_verify_locations(cadata=pems.authority.decode())
            else:
                _trust_default_roots(context)
        except (OSError, ValueError) as error:
            raise invalid(f"the CA certificates are unusable: check tls_ca ({error})") from None
        if self._certificate:
            try:
                # Without a password, OpenSSL would prompt for that of an encrypted key.
                context.load_cert_chain(self._certificate, self._key, password="")
            except OSError as error:
                raise invalid(f"tls_cert and tls_key are not a certificate and its unencrypted key ({error})") from None
            # The context reads the files by itself.
            if self._read() != pems:
                raise invalid("tls_cert or tls_key changed while it was read: connect again")
        return TlsCredentials(pems, context)
