"""Builds small wheels for tests to install."""

import base64
import hashlib
import pathlib
import zipfile


def wheel(directory: pathlib.Path, name: str = "tiny", version: str = "1.0", body: str = "VALUE = 7\n") -> str:
    """Write a wheel with one module, as any build tool would."""
    path = directory / f"{name}-{version}-py3-none-any.whl"
    about = f"{name}-{version}.dist-info"
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr(f"{name}.py", body)
        archive.writestr(f"{about}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")
        archive.writestr(
            f"{about}/WHEEL", "Wheel-Version: 1.0\nGenerator: us\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
        )
        digest = base64.urlsafe_b64encode(hashlib.sha256(body.encode()).digest()).decode().rstrip("=")
        archive.writestr(f"{about}/RECORD", f"{name}.py,sha256={digest},{len(body.encode())}\n")
    return str(path)
