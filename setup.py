"""Copies the library and the Python client into the server's package.

As dependencies, installers would look for them in a registry, where their names are not ours.
pyproject.toml has all else.
"""

import shutil
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py

VENDORED = Path("library/context_windows"), Path("clients/python/contextstore")


class BuildWithVendored(build_py):
    def run(self) -> None:
        super().run()
        if self.editable_mode:  # A clone installs both from their own folders.
            return
        for source in VENDORED:
            target = Path(self.build_lib, "context_node", "_vendor", source.name)
            shutil.rmtree(target, ignore_errors=True)
            shutil.copytree(source, target, ignore=shutil.ignore_patterns("__pycache__"))


setup(cmdclass={"build_py": BuildWithVendored})
