"""A test CA that issues TLS certificates for 127.0.0.1."""

from pathlib import Path

from rocinante.net.ca import create_ca, issue_certificate
from rocinante.net.tls import TlsFiles
from rocinante.net.tls_manager import TlsManager


class CertificateAuthority:
    def __init__(self, directory: Path, name: str = "test") -> None:
        self.directory = directory
        self.path = create_ca(directory, name)

    def files(self, name: str = "node", *, addresses: tuple[str, ...] = ("127.0.0.1",), days: int = 30) -> TlsFiles:
        """Returns the files of the certificate `name`, which is issued on first use."""
        path = self.directory / f"{name}.crt"
        if not path.exists():
            issue_certificate(self.directory, name, addresses, days)
        return TlsFiles(self.path, path, path.with_suffix(".key"))

    def tls(self, name: str = "node", *, plain: bool = False) -> TlsManager:
        return TlsManager(self.files(name), allow_plaintext=plain)
