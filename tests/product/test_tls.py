"""The nodes of a cluster use TLS for clients and for each other, and reload their certificates."""

import ssl
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from context_operator.credentials.certificates import issue, make_authority
from context_operator.resources.tls import Pair
from support.api.cluster_calls import call
from support.machine.waiting import wait_until
from support.nodes.processes import run_command, three_nodes

NOW = datetime.now(UTC)
AUTHORITY = make_authority("test", NOW)


def write(folder: Path, pair: Pair) -> None:
    """Replace each file atomically, as the kubelet does."""
    folder.mkdir(exist_ok=True)
    for name, text in (
        ("tls.crt", pair.certificate),
        ("tls.key", pair.key),
        ("ca.crt", AUTHORITY.certificate),
    ):
        (folder / f"{name}.new").write_text(text)
        (folder / f"{name}.new").replace(folder / name)


def flags(folder: Path) -> list[str]:
    files = {"cert": "tls.crt", "key": "tls.key", "ca": "ca.crt"}
    return [
        *(f"--tls-{name}-file={folder / files[name]}" for name in ("cert", "key")),
        *(f"--peer-tls-{name}-file={folder / file}" for name, file in files.items()),
    ]


def ask(url: str, method: str = "GET", body: object = None) -> tuple[int, Any]:
    return call(url, method, body, AUTHORITY.certificate)


@pytest.mark.slow
def test_three_nodes_use_tls_and_reload_new_certificates(tmp_path: Path) -> None:
    def own_files(name: str) -> list[str]:
        write(tmp_path / f"tls-{name}", issue(AUTHORITY, ["127.0.0.1"], NOW))
        return flags(tmp_path / f"tls-{name}")

    with three_nodes(tmp_path, trust=AUTHORITY.certificate, own=own_files) as nodes:
        assert nodes[0].url.startswith("https://")
        for number, node in enumerate(nodes, 1):
            body = {"message": {"role": "user", "content": node.url, "id": f"m{number}"}}
            wait_until(
                lambda node=node, body=body: (
                    ask(f"{node.url}/v1/contexts/talk/messages?create=true", "POST", body)[0] == 201
                ),
                "an append",
            )
        assert ask(f"{nodes[0].url}/v1/contexts/talk")[1]["last_seq"] == 3
        trusted = run_command(
            "cluster",
            "status",
            "--url",
            nodes[2].url,
            fresh=True,
            SSL_CERT_FILE=str(tmp_path / "tls-n1" / "ca.crt"),
        )
        assert trusted.returncode == 0, trusted
        given = run_command(
            "list", "--url", nodes[2].url, CONTEXTSTORE_CA_CERT=AUTHORITY.certificate
        )
        assert b"talk" in given.stdout, given
        untrusted = run_command("cluster", "status", "--url", nodes[2].url)
        assert untrusted.returncode == 1
        assert b"certificate verify failed" in untrusted.stderr

        host, port = nodes[0].url.removeprefix("https://").split(":")
        renewed = issue(AUTHORITY, ["127.0.0.1"], NOW)
        write(tmp_path / "tls-n1", renewed)
        wait_until(
            lambda: ssl.get_server_certificate((host, int(port))) == renewed.certificate,
            "the new certificate to be used",
        )
        write(tmp_path / "tls-n1", Pair("nonsense", renewed.key))
        wait_until(
            lambda: any("certificate_not_reloaded" in line for line in nodes[0].errors),
            "the log event",
        )
        assert ssl.get_server_certificate((host, int(port))) == renewed.certificate
        assert not any(renewed.key.splitlines()[1] in line for line in nodes[0].errors)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("words", "says"),
    [
        (["--tls-cert-file=tls.crt"], "tls_key_file"),
        (["--tls-key-file=tls.key"], "tls_cert_file"),
        (["--peer-tls-ca-file=ca.crt"], "peer_tls_cert_file: is missing"),
        (
            ["--tls-cert-file=tls.crt", "--tls-key-file=no.key"],
            "no.key cannot be read: No such file",
        ),
        (
            ["--tls-cert-file=ca.crt", "--tls-key-file=tls.key"],
            "are not a certificate and its private key",
        ),
        (
            [
                "--peer-tls-cert-file=tls.crt",
                "--peer-tls-key-file=tls.key",
                "--peer-tls-ca-file=tls.key",
            ],
            "contains no valid CA certificates",
        ),
    ],
)
def test_a_start_with_invalid_tls_files_fails_with_the_reason(
    tmp_path: Path, words: list[str], says: str
) -> None:
    write(tmp_path / "files", issue(AUTHORITY, ["127.0.0.1"], NOW))
    given = [
        f"{word.partition('=')[0]}={tmp_path / 'files' / word.partition('=')[2]}" for word in words
    ]
    ended = run_command("dev", "--port", "0", "--data-dir", str(tmp_path / "data"), *given)
    assert ended.returncode == 2
    assert says in ended.stderr.decode()
    assert "Traceback" not in ended.stderr.decode()
