"""An operator-managed PKI for tests, built with `openssl`: a root CA, an intermediate CA and node certificates."""

import subprocess
from pathlib import Path
from typing import Final

CA_EXTENSIONS: Final = ("basicConstraints=critical,CA:TRUE", "keyUsage=critical,keyCertSign")


class OperatorPki:
    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True)
        self.directory = directory
        self.root = self._create_certificate("root", None, 3650, CA_EXTENSIONS)
        self.intermediate = self._create_certificate("intermediate", self.root, 1000, CA_EXTENSIONS)

    def issue(
        self, name: str, names: str = "IP:127.0.0.1", usages: str = "serverAuth,clientAuth", days: int = 90
    ) -> dict[str, Path]:
        """Issues a node certificate and returns its files, keyed by the suffix of their `rocinante_tls_*` variable."""
        extensions = ["basicConstraints=CA:FALSE", f"extendedKeyUsage={usages}", f"subjectAltName={names}"]
        path = self._create_certificate(name, self.intermediate, days, tuple(extensions))
        return {
            "authority": self.root,
            "certificate": path,
            "key": path.with_suffix(".key"),
            "chain": self.intermediate,
        }

    def _create_certificate(self, name: str, issuer: Path | None, days: int, extensions: tuple[str, ...]) -> Path:
        path = self.directory / f"{name}.crt"
        key, request, extensions_file = (path.with_suffix(suffix) for suffix in (".key", ".csr", ".ext"))
        extensions_file.write_text("\n".join(extensions))
        new_key = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", key)
        run_openssl("req", "-new", *new_key, "-subj", f"/O={self.directory.name}/CN={name}", "-out", request)
        signer = ("-CA", issuer, "-CAkey", issuer.with_suffix(".key")) if issuer else ("-signkey", key)
        run_openssl("x509", "-req", "-in", request, *signer, "-days", days, "-extfile", extensions_file, "-out", path)
        return path


def run_openssl(*arguments: object) -> str:
    return subprocess.run(["openssl", *map(str, arguments)], capture_output=True, text=True, check=True).stdout
