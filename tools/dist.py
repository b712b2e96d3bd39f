"""`make dist`: builds the files of a release, their SBOM and their checksums.

It builds from a copy of the files that git does not ignore, so no earlier build gets into a
package. The server's wheel is for the processor and the operating system of this machine.
"""

import argparse
import hashlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
NAMESPACE = RELEASE = "contextstore"
"""Of the operator in install.yaml."""
PARTS = ("server", "wheels", "kubernetes")
LOCKS = {
    "requirements/operator.lock": "requirements.txt",
    "node/native/Cargo.lock": "Cargo.lock",
    "console/package-lock.json": "package-lock.json",
}
"""What a release has or installs, each with the name under which syft reads it."""
VERSIONED = (
    "pyproject.toml",
    "node/native/Cargo.toml",
    "library/pyproject.toml",
    "clients/python/pyproject.toml",
    "clients/python/contextstore/core/options.py",
    "clients/typescript/package.json",
    "helm/contextstore/Chart.yaml",
)
BUILD = (sys.executable, "-m", "uv", "build", "-q", "--no-build-isolation", "-p", sys.executable)


def main() -> None:
    parser = argparse.ArgumentParser(prog="make dist", description=__doc__)
    parser.add_argument("--image", required=True, help="REPOSITORY:TAG that the chart installs")
    parser.add_argument("--only", choices=PARTS, help="build one part")
    parser.add_argument("--output", type=Path, default=ROOT / "dist", help="default: dist/")
    parser.add_argument("--version", help="fail unless all packages have this version")
    options = parser.parse_args()
    image = re.fullmatch(r"([^@\s]+):([\w.-]+)", options.image)
    if image is None:
        parser.error("IMAGE needs a repository and a tag, such as registry.example/store:0.1.0")
    version = check_versions(options.version)
    with tempfile.TemporaryDirectory() as folder:
        source, built = Path(folder, "source"), Path(folder, "built")
        copy_source(source)
        built.mkdir()
        if options.only in (None, "server", "wheels"):
            build_server(source, built)
        if options.only in (None, "wheels"):
            build_pure_wheels(source, built)
            write_sbom(source, built, version)
        if options.only is None:
            build_typescript(source, built)
        if options.only in (None, "kubernetes"):
            build_chart(source / "helm/contextstore", built, image[1], image[2])
        deliver(built, options.output)


def check_versions(wanted: str | None) -> str:
    """The version of all packages. Exits if they differ."""
    pattern = re.compile(r'^ *"?(?:version|appVersion|VERSION)"? ?[:=] "?([^"\s]+)', re.MULTILINE)
    for name in VERSIONED:
        for found in pattern.findall((ROOT / name).read_text("utf-8")):
            wanted = wanted or found
            if found != wanted:
                sys.exit(f"{name} has the version {found}, but the release has {wanted}: change it")
    return str(wanted)


def copy_source(target: Path) -> None:
    listed = run("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard")
    for name in listed.split("\0"):
        if (ROOT / name).is_file():
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, target / name)


def build_server(source: Path, built: Path) -> None:
    """The source distribution, and the wheel from it."""
    print("Building the server", flush=True)
    if "CARGO_TARGET_DIR" in os.environ:
        os.environ["CARGO_TARGET_DIR"] += "/dist"  # other builds write a library of the same name
    run(*BUILD, "--out-dir", built, source)
    for wheel in list(built.glob("*-linux_*.whl")):
        # A manylinux tag names the oldest glibc that can load the wheel (PEP 600).
        run(sys.executable, "-m", "auditwheel", "repair", "--patcher=none", "-w", built, wheel)
        wheel.unlink()


def build_pure_wheels(source: Path, built: Path) -> None:
    print("Building the library and the Python client", flush=True)
    run(*BUILD, "--out-dir", built, source / "library")
    run(*BUILD, "--out-dir", built, source / "clients/python")


def write_sbom(source: Path, built: Path, version: str) -> None:
    """In CycloneDX: our wheels, the locked packages of the image, the crates of the extension, and
    the packages in the console."""
    print("Writing the SBOM", flush=True)
    (scanned := source.with_name("scanned")).mkdir()
    for lock, name in LOCKS.items():
        shutil.copy(source / lock, scanned / name)
    for wheel in built.glob("*.whl"):
        shutil.unpack_archive(wheel, scanned, "zip")
    os.environ.update(SYFT_CHECK_FOR_APP_UPDATE="false", SYFT_FILE_METADATA_SELECTION="none")
    about = "--source-name=contextstore", f"--source-version={version}"
    output = built / f"contextstore-{version}.cdx.json"
    run("syft", "scan", "dir:.", *about, f"--output=cyclonedx-json={output}", cwd=scanned)


def build_typescript(source: Path, built: Path) -> None:
    print("Building the TypeScript client", flush=True)
    typescript = source / "clients/typescript"
    run("npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund", cwd=typescript)
    run("npm", "run", "build", cwd=typescript)
    run("npm", "pack", "--ignore-scripts", "--pack-destination", built, cwd=typescript)


def build_chart(chart: Path, built: Path, repository: str, tag: str) -> None:
    """The chart with this image as its default, and install.yaml with the same objects."""
    print("Building the chart", flush=True)
    values = (chart / "values.yaml").read_text("utf-8")
    for name, value in (("repository", repository), ("tag", tag)):
        values = re.sub(rf"(?m)^  {name}: .*", f'  {name}: "{value}"', values, count=1)
    (chart / "values.yaml").write_text(values, "utf-8")
    shutil.copy(ROOT / "LICENSE", chart)
    run("helm", "package", chart, "--destination", built)
    objects = run("helm", "template", RELEASE, chart, "--namespace", NAMESPACE, "--no-hooks")
    objects = re.sub(
        r"(?m)^ *(helm.sh/chart: .*|app.kubernetes.io/managed-by: Helm)\n", "", objects
    )
    namespace = f"apiVersion: v1\nkind: Namespace\nmetadata:\n  name: {NAMESPACE}\n"
    (built / "install.yaml").write_text(namespace + objects, "utf-8")


def deliver(built: Path, output: Path) -> None:
    """Replace the files of the last build in `output`. Other files there stay."""
    output.mkdir(parents=True, exist_ok=True)
    sums = output / "SHA256SUMS"
    for line in sums.read_text().splitlines() if sums.exists() else ():
        (output / Path(line.split()[1]).name).unlink(missing_ok=True)
    files = sorted(built.glob("[!.]*"))
    for file in files:
        print(os.path.relpath(shutil.copy(file, output)))
    sums.write_text(
        "".join(f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in files)
    )


def run(*command: str | Path, cwd: Path = ROOT) -> str:
    """The output of a command. Exits with all of it if the command fails."""
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"{' '.join(map(str, command))} failed:\n{done.stdout}{done.stderr}")
    return done.stdout


if __name__ == "__main__":
    main()
