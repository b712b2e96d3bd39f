"""Changes two steps of the server's build. pyproject.toml has all else."""

import shutil
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py
from setuptools_rust import RustExtension, build_rust

VENDORED = Path("library/context_windows"), Path("clients/python/contextstore")


class BuildWithVendored(build_py):
    """Copies the library and the Python client into the server's package. As dependencies,
    installers would look for them in a registry, where their names are not ours."""

    def run(self) -> None:
        super().run()
        if self.editable_mode:  # A clone installs both from their own folders.
            return
        for source in VENDORED:
            target = Path(self.build_lib, "context_node", "_vendor", source.name)
            shutil.rmtree(target, ignore_errors=True)
            shutil.copytree(source, target, ignore=shutil.ignore_patterns("__pycache__"))


class BuildForEachPython(build_rust):
    """Python 3.15 would add the platform to the extension's name. The wheel is for 3.14 too, which
    does not find such a file."""

    def get_dylib_ext_path(self, ext: RustExtension, target_fname: str) -> str:
        path = Path(super().get_dylib_ext_path(ext, target_fname))
        return str(path.with_name(path.name.partition(".")[0] + ".abi3.so"))


setup(cmdclass={"build_py": BuildWithVendored, "build_rust": BuildForEachPython})
