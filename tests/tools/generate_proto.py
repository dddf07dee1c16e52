"""Generates `rocinante/pb` from `proto/`: `python -m tests.tools.generate_proto [--check]`.

The output of protoc is modified in three ways:

- The modules are moved into the package `rocinante.pb`.
- Their descriptors use a private pool (see `rocinante/pb/pool.py`).
- The check that rejects a protobuf runtime older than protoc is removed, because the client must work with the version
  that the application needs. `tests/e2e/packaging/test_client_distribution.py` tests the oldest one.

With `--check`, the tool writes nothing and fails if the committed files are out of date."""

import argparse
import re
import sys
import tempfile
from pathlib import Path

import grpc_tools
from grpc_tools import protoc

ROOT = Path(__file__).resolve().parents[2]
PROTO_DIR = ROOT / "proto"
OUTPUT_DIR = ROOT / "rocinante" / "pb"


def _rewrite_imports(text: str) -> str:
    """Rewrites imports of this project's proto packages, for example `from etcd import kv_pb2` to `from
    rocinante.pb.etcd import kv_pb2`."""
    text = re.sub(r"^from (etcd|rocinante\.v1) import", r"from rocinante.pb.\1 import", text, flags=re.M)
    return text.replace("rocinante.pb.rocinante.v1", "rocinante.pb.v1")


def _use_private_pool(text: str) -> str:
    text = text.replace("_descriptor_pool.Default()", "_pool.POOL")
    return text.replace(
        "from google.protobuf import descriptor_pool as _descriptor_pool", "from rocinante.pb import pool as _pool"
    )


def _remove_version_check(text: str) -> str:
    text = text.replace("from google.protobuf import runtime_version as _runtime_version\n", "")
    return re.sub(r"^_runtime_version\.ValidateProtobufRuntimeVersion\(.*?^\)\n", "", text, flags=re.M | re.S)


def generate(out: Path) -> dict[Path, str]:
    """Runs protoc in a temporary directory. Returns the final contents of each file, by its path under `out`."""
    sources = sorted(str(path.relative_to(PROTO_DIR)) for path in PROTO_DIR.rglob("*.proto"))
    include = str(Path(grpc_tools.__file__).parent / "_proto")
    files: dict[Path, str] = {}
    with tempfile.TemporaryDirectory() as tmp:
        arguments = ["protoc", f"-I{PROTO_DIR}", f"-I{include}", f"--python_out={tmp}", f"--pyi_out={tmp}", *sources]
        if protoc.main(arguments) != 0:
            raise SystemExit("protoc failed")
        for path in sorted(Path(tmp).rglob("*.py*")):
            relative = str(path.relative_to(tmp)).replace("rocinante/v1/", "v1/")
            files[out / relative] = _remove_version_check(_use_private_pool(_rewrite_imports(path.read_text())))
    for package in {path.parent for path in files}:
        files[package / "__init__.py"] = ""
    return files


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="only check that the committed files are up to date")
    check = parser.parse_args().check
    stale = []
    for path, text in generate(OUTPUT_DIR).items():
        if path.exists() and path.read_text() == text:
            continue
        stale.append(str(path.relative_to(ROOT)))
        if not check:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
    if check and stale:
        print("generated files are out of date; run `make proto`:", *stale, sep="\n  ", file=sys.stderr)
        return 1
    print(f"{len(stale)} file(s) {'stale' if check else 'written'}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
