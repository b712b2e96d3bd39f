"""Both ways to install Context Store: from a clone, and from the files of `make dist`."""

import json
import os
import re
import shutil
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from context_node import _native
from support.api.cluster_calls import send
from support.machine.environments import OTHER_PYTHONS, PYTHON_SDKS
from support.machine.missing import skip_outside_ci
from support.machine.project_tools import tool
from support.machine.quick_start import follow_quick_start
from support.machine.rust_mirror import components_of, write_mirror
from support.nodes.processes import clean_environment, running_process

ROOT = Path(__file__).resolve().parents[2]
FIT = "from context_windows import fit; fit([{'role': 'user', 'content': 'Hi'}], model='gpt-5.2')"


@pytest.fixture
def rust_mirror(tmp_path: Path) -> Iterator[dict[str, str]]:
    """The variables with which rustup downloads a copy of the Rust that builds this clone."""
    ask = [sys.executable, tool("programs").__file__, "rust", "rustc", "--print=sysroot"]
    toolchain = Path(subprocess.check_output(ask, text=True).strip())
    try:
        files = components_of(toolchain)
    except FileNotFoundError:
        skip_outside_ci("needs a Rust for Linux from rustup, with clippy and rustfmt")
    yield write_mirror(tmp_path / "mirror", toolchain, files)
    shutil.rmtree(tmp_path / "mirror")


@pytest.mark.slow
@pytest.mark.skipif(
    (sys.platform, os.uname().machine) != ("linux", "x86_64"), reason="needs Linux on x86-64"
)
def test_a_program_with_another_hash_is_not_installed(tmp_path: Path) -> None:
    tool("dist").copy_source(tmp_path)
    lock = tmp_path / "requirements/programs.lock"
    lock.write_text(re.sub("[0-9a-f]{64}", "0" * 64, lock.read_text()))
    command = [sys.executable, tmp_path / "tools/programs.py", "kind", "kind", "version"]
    done = subprocess.run(command, env=clean_environment(PATH=""), capture_output=True, text=True)
    assert done.returncode == 1 and "kind could not be installed" in done.stderr
    assert "0" * 64 in done.stderr, "the cause is shown"
    assert not (tmp_path / "build/programs/kind/bin/kind").exists()


@pytest.mark.slow
@pytest.mark.full
def test_make_run_needs_no_compiler_and_installs_only_a_node(
    tmp_path: Path, rust_mirror: dict[str, str]
) -> None:
    clone, path = tmp_path / "a clone", tmp_path / "bin"
    tool("dist").copy_source(clone)
    path.mkdir()
    for name in ("make", "sh", "sed", "rm", "touch", "uname"):
        (path / name).symlink_to(str(shutil.which(name)))
    (path / "python3").symlink_to(Path(sys.executable).resolve())
    settings = {"PATH": str(path), "CARGO_TARGET_DIR": str(tmp_path / "cargo"), **rust_mirror}
    first = subprocess.run(
        ["make", "run", "ARGS=--help"],
        cwd=clone,
        env=clean_environment(**settings),
        capture_output=True,
        text=True,
    )
    assert first.returncode == 0 and "no suitable rust" in first.stderr, first.stderr
    assert "no suitable cc" in first.stderr
    shutil.rmtree(clone / "build")  # once it is built, a node needs no Rust
    with running_process(["make", "run"], cwd=clone, CONTEXTSTORE_PORT="0", **settings) as node:
        url = f"{node.url}/v1/contexts/hello/messages?create=true"
        assert send(url, "POST", {"message": {"role": "user", "content": "Hi"}})["seq"] == 1
        node.stop()
    assert (clone / "data").is_dir() and not (clone / "build").exists()
    installed = {each.name.split("-")[0] for each in clone.glob(".venv/lib/*/*/*.dist-info")}
    assert "aiohttp" in installed and not installed & {"pytest", "kopf", "py_rattler"}


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize("program", [each.program for each in OTHER_PYTHONS])
def test_the_library_installs_alone_without_a_compiler(tmp_path: Path, program: str) -> None:
    def run(*words: str | Path) -> None:
        subprocess.run(words, cwd=tmp_path, env=clean_environment(PATH=""), check=True)

    uv, python = (sys.executable, "-m", "uv", "--quiet"), tmp_path / "venv/bin/python"
    install = *uv, "pip", "install", "-p", python, "--only-binary=:all:"
    for folder in ("library", "tests/library", "tests/support"):
        ignored = shutil.ignore_patterns("build", "*.egg-info")
        shutil.copytree(ROOT / folder, tmp_path / folder, ignore=ignored)
    run(*uv, "venv", "-p", tool("programs").install(program) / "python", "venv")
    run(*install, "--no-binary=context-windows", "./library", "pytest", "hypothesis")
    shutil.rmtree(tmp_path / "library")
    for file in (tmp_path / "tests/library").glob("*.py"):
        # Such a file compares with a node.
        if re.search(r"from (contextstore |support\.api\.)", file.read_text("utf-8")):
            file.unlink()
    of_extra = "--ignore=tests/library/test_replay.py"  # `make demo` installs that extra.
    options = "-Werror", "-Wignore::pytest.PytestUnknownMarkWarning", "-opythonpath=tests"
    of_release = "-knot earlier_releases"  # It builds them from the repository's history.
    run(
        python, "-m", "pytest", "-q", "--rootdir=.", *options, of_extra, of_release, "tests/library"
    )
    sdks = r"(?m)^(?:openai|anthropic|google-genai|langchain-core)==\S+"
    run(*install, *re.findall(sdks, (ROOT / PYTHON_SDKS.lock).read_text()))
    run(python, "tests/library/real_sdks.py", ROOT / "docs/using/library.md")


def test_each_python_finds_the_extension_whichever_has_built_it() -> None:
    assert Path(_native.__file__).name == "_native.abi3.so"


@pytest.mark.slow
@pytest.mark.full
def test_the_files_of_a_release_run_the_quick_start(tmp_path: Path) -> None:
    """e2e/test_getting_started.py installs the chart and install.yaml."""
    image = "registry.example:5000/store:1.0"
    make = ["make", "dist", f"IMAGE={image}", f"ARGS=--output {tmp_path}"]
    subprocess.run(make, cwd=ROOT, env=clean_environment(), check=True)
    assert f"image: {image}\n" in (tmp_path / "install.yaml").read_text()
    library, client, server = sorted(tmp_path.glob("*.whl"))
    assert re.search("-cp314-abi3-(manylinux|macosx)", server.name)
    for wheel in (library, client, server):
        with zipfile.ZipFile(wheel) as content:
            assert any(name.endswith("/licenses/LICENSE") for name in content.namelist())
    subprocess.run(["sha256sum", "--check", "--strict", "SHA256SUMS"], cwd=tmp_path, check=True)
    assert len((tmp_path / "SHA256SUMS").read_text().splitlines()) == len([*tmp_path.iterdir()]) - 1
    (sbom,) = tmp_path.glob("*.cdx.json")
    listed = {each["name"] for each in json.loads(sbom.read_text())["components"]}
    assert {"contextstore-server", "context-windows", "aiohttp", "raft", "preact"} <= listed
    for wheel, code in (
        (library, FIT),
        (client, "import contextstore; contextstore.Store()"),
        (server, f"import context_node, contextstore; {FIT}"),
    ):
        python, uv = tmp_path / f"{wheel.stem}/bin/python", (sys.executable, "-m", "uv", "--quiet")
        subprocess.run([*uv, "venv", "-p", sys.executable, python.parents[1]], check=True)
        subprocess.run([*uv, "pip", "install", "-p", python, wheel], check=True)
        subprocess.run([python, "-I", "-c", code], check=True)
        shutil.rmtree(python.parents[1])
    follow_quick_start(tmp_path)


@pytest.mark.slow
def test_nothing_tells_users_to_install_our_packages_by_name() -> None:
    """None is published, so each name on a registry is a stranger's."""
    by_name = r"""(pip install|uv add|npm install|npm i)( [^ `&]+)* ['"]?context-?(store|windows)"""
    pattern = by_name + r"""(-server|-client)?([] ['"`]|$)|contextstore-server\[[ot]"""
    found = subprocess.run(
        ["git", "grep", "-nE", pattern], cwd=ROOT, capture_output=True, text=True
    )
    assert found.stdout == ""


def test_a_release_needs_one_version_in_all_packages() -> None:
    tool("dist").check_versions(None)
    with pytest.raises(SystemExit, match=r"pyproject\.toml has the version"):
        tool("dist").check_versions("99.0.0")
