"""Settings: precedence of the sources, validation errors, and the generated documentation."""

import dataclasses
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from context_node.base.config.settings import SPECS, Settings
from context_node.base.config.sources import SettingsError, load_settings, setting_options
from support.machine.project_tools import tool

REPOSITORY = Path(__file__).resolve().parents[2]


def find_problems(**sources: object) -> list[str]:
    with pytest.raises(SettingsError) as error:
        load_settings(**{"env": {}, **sources})  # type: ignore[arg-type]
    return error.value.problems


def toml(tmp_path: Path, text: str) -> Path:
    path = tmp_path / "contextstore.toml"
    path.write_text(text, encoding="utf-8")
    return path


def test_without_any_source_the_defaults_apply_and_are_in_range() -> None:
    loaded = load_settings(env={})
    assert loaded.settings == Settings()
    assert loaded.origins == {} and loaded.warnings == ()
    as_text = {
        row.env: str(row.default)
        for row in SPECS
        if row.kind in (int, float) and row.default is not None
    }
    assert load_settings(env=as_text).settings == Settings()


def test_precedence_is_flag_environment_file_default(tmp_path: Path) -> None:
    config = toml(tmp_path, "port = 1001\nshards = 8\ndrain_s = 1\n")
    env = {"CONTEXTSTORE_PORT": "1002", "CONTEXTSTORE_SHARDS": "16"}
    loaded = load_settings(flags={"port": "1003", "shards": None}, env=env, config=config)
    assert (loaded.settings.port, loaded.settings.shards, loaded.settings.drain_s) == (
        1003,
        16,
        1.0,
    )
    assert loaded.origins == {
        "port": "--port",
        "shards": "CONTEXTSTORE_SHARDS",
        "drain_s": f"drain_s in {config}",
    }


def test_any_source_overrides_the_defaults_of_a_command() -> None:
    defaults = {"log_format": "console", "drain_s": 0.0}
    loaded = load_settings(env={"CONTEXTSTORE_DRAIN_S": "3"}, defaults=defaults)
    assert (loaded.settings.log_format, loaded.settings.drain_s) == ("console", 3.0)


@pytest.mark.parametrize(
    ("name", "raw", "value"),
    [
        ("MESSAGE_BYTES_MAX", "64KiB", 65_536),
        ("MESSAGE_BYTES_MAX", "2 MiB", 2_097_152),
        ("MESSAGE_BYTES_MAX", "1_000_000", 1_000_000),
        ("REQUEST_TIMEOUT_S", "0.5", 0.5),
        ("OPEN", "yes", True),
        ("SEARCH_INDEX", "off", False),
        (
            "CORS_ORIGINS",
            "https://a.example, https://b.example",
            ("https://a.example", "https://b.example"),
        ),
        ("CORS_ORIGINS", "", ()),
        ("DEFAULT_TARGET_RATIO", "none", None),
        ("DATA_DIR", "/var/lib/contexts", Path("/var/lib/contexts")),
        ("DEFAULT_TOKENIZER", "cl100k_base", "cl100k_base"),
    ],
)
def test_environment_variables_are_parsed_by_the_type_of_the_setting(
    name: str, raw: str, value: object
) -> None:
    loaded = load_settings(env={f"CONTEXTSTORE_{name}": raw})
    assert (vars(loaded.settings) | dataclasses.asdict(loaded.settings.limits))[
        name.lower()
    ] == value


def test_a_setting_reaches_the_class_of_its_part() -> None:
    flags = {"queue_wait_s": "2", "archive_flush_s": "3"}
    settings = load_settings(flags=flags, env={}).settings
    assert (settings.limits.admission.queue_wait_s, settings.archive.flush_s) == (2, 3)


def test_a_constant_is_no_setting_but_a_test_can_change_it() -> None:
    loaded = load_settings(env={"CONTEXTSTORE_RAFT_TICK_S": "1"})
    assert loaded.settings == Settings() and "is not a setting" in loaded.warnings[0]
    flags = {"election_ticks": "5", "constants": ("cluster.raft_tick_s=0.05",)}
    cluster = load_settings(flags=flags, env={}).settings.cluster
    assert (cluster.raft_tick_s, cluster.election_ticks) == (0.05, 5)


@pytest.mark.parametrize(
    ("name", "raw", "sentence"),
    [
        ("PORT", "99999", "'99999' is outside 0 to 65535"),
        ("PORT", "4000x", "'4000x' is not an integer"),
        ("PORT", "64KiB", "'64KiB' is not an integer"),
        ("PORT", "9" * 40, "is not an integer"),
        ("MESSAGE_BYTES_MAX", "1", "'1' is outside 1 KiB to 16 MiB bytes"),
        (
            "MESSAGE_BYTES_MAX",
            "1 mile",
            "'1 mile' is not an integer number of bytes (such as 65536 or 64KiB)",
        ),
        ("REQUEST_TIMEOUT_S", "nan", "'nan' is not a number"),
        ("REQUEST_TIMEOUT_S", "0", "'0' is outside 0.1 to 600 s"),
        ("OPEN", "maybe", "'maybe' is not true or false"),
        ("DEFAULT_TOKENIZER", "p50k_base", "'p50k_base' must be one of o200k_base, cl100k_base"),
        ("NODE_NAME", "Node 1", "'Node 1' must match"),
        ("RETENTION", "6m", "write 6min for six minutes"),
        ("DATA_DIR", "a\0b", "contains a NUL character"),
    ],
)
def test_the_error_for_an_invalid_value_names_the_variable(
    name: str, raw: str, sentence: str
) -> None:
    (problem,) = find_problems(env={f"CONTEXTSTORE_{name}": raw})
    assert problem.startswith(f"CONTEXTSTORE_{name}: ") and sentence in problem


def test_all_invalid_values_are_reported_together_with_their_sources(tmp_path: Path) -> None:
    config = toml(tmp_path, 'shards = "many"\ncolour = "blue"\nopen = 1.5\n')
    found = find_problems(
        flags={"port": "-1"}, env={"CONTEXTSTORE_LOG_LEVEL": "loud"}, config=config
    )
    origins = sorted(problem.split(":")[0] for problem in found)
    assert origins == [
        "--port", "CONTEXTSTORE_LOG_LEVEL", f"colour in {config}", f"open in {config}",
        f"shards in {config}",
    ]  # fmt: skip


def test_a_missing_or_invalid_toml_file_is_rejected(tmp_path: Path) -> None:
    (missing,) = find_problems(config=tmp_path / "none.toml")
    assert missing.startswith("--config: ") and "cannot be read" in missing
    (broken,) = find_problems(config=toml(tmp_path, "port = = 1"))
    assert "is not valid TOML" in broken


@pytest.mark.parametrize(
    "line",
    ["port = true", "compression = 1", "data_dir = 7", "cors_origins = [1]", "drain_s = true"],
)
def test_a_value_of_the_wrong_toml_type_is_rejected(tmp_path: Path, line: str) -> None:
    assert len(find_problems(config=toml(tmp_path, line))) == 1


def test_an_unknown_variable_causes_a_warning_unless_it_has_a_known_purpose() -> None:
    loaded = load_settings(
        env={
            "CONTEXTSTORE_PROT": "4001",
            "CONTEXTSTORE_URL": "http://localhost:4000",
            "CONTEXTSTORE_SERVICE_HOST": "10.0.0.1",
            "CONTEXTSTORE_PORT_4000_TCP_ADDR": "10.0.0.1",
        }
    )
    assert loaded.warnings == ("CONTEXTSTORE_PROT is not a setting of this version and is ignored",)


def test_a_kubernetes_service_link_is_not_mistaken_for_the_port(tmp_path: Path) -> None:
    config = toml(tmp_path, "port = 1001")
    loaded = load_settings(env={"CONTEXTSTORE_PORT": "tcp://10.0.0.1:4000"}, config=config)
    assert loaded.settings.port == 1001
    assert loaded.warnings == (
        "CONTEXTSTORE_PORT looks like a Kubernetes service link and is ignored",
    )


@pytest.mark.parametrize(
    ("env", "named"),
    [
        ({"BATCH_BYTES_MAX": "512KiB"}, "batch_bytes_max"),
        ({"DEFAULT_TRIGGER_RATIO": "0.7", "DEFAULT_TARGET_RATIO": "0.7"}, "default_target_ratio"),
    ],
)
def test_conflicting_settings_are_rejected(env: dict[str, str], named: str) -> None:
    (problem,) = find_problems(env={f"CONTEXTSTORE_{name}": raw for name, raw in env.items()})
    assert named in problem.lower()


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "10.1.2.3", "node-1.example"])
def test_s5_a_reachable_address_needs_keys_or_an_explicit_open(host: str) -> None:
    """S5: without a key there is no access."""
    (problem,) = find_problems(flags={"host": host})
    assert problem.startswith("--host: ") and "--api-keys-file" in problem and "--open" in problem
    assert load_settings(env={}, flags={"host": host, "open": True}).settings.open_mode
    assert not load_settings(
        env={}, flags={"host": host, "api_keys_file": "keys.jsonl"}
    ).settings.open_mode


@pytest.mark.parametrize("host", ["127.0.0.1", "127.8.8.8", "::1", "localhost"])
def test_s5_on_loopback_the_node_is_open_until_keys_are_configured(host: str) -> None:
    assert load_settings(env={}, flags={"host": host}).settings.open_mode
    env = {"CONTEXTSTORE_API_KEYS": "cs_a_b"}
    assert not load_settings(env=env, flags={"host": host}).settings.open_mode


def test_s5_open_mode_is_rejected_with_keys_and_with_any_cors_origin() -> None:
    """S5: contradictory settings are a mistake and must not open the node."""
    (problem,) = find_problems(env={"CONTEXTSTORE_API_KEYS": "cs_a_b"}, flags={"open": True})
    assert problem.startswith("--open: ")
    (problem,) = find_problems(flags={"cors_origins": "*"})
    assert problem.startswith("--cors-origins: ")
    with_keys = load_settings(env={"CONTEXTSTORE_API_KEYS": "cs_a_b"}, flags={"cors_origins": "*"})
    assert with_keys.settings.cors_origins == ("*",)


@pytest.mark.parametrize("name", ["*", "*.example.com", "http://contextstore:4000"])
def test_an_allowed_host_that_is_no_host_name_is_rejected(name: str) -> None:
    """It would match no request, and the error for these requests would suggest adding it."""
    (problem,) = find_problems(flags={"allowed_hosts": f"contextstore:4000,.example.com,{name}"})
    assert problem.startswith(f"--allowed-hosts: {name} ")


def test_secrets_never_appear_in_errors_and_have_no_flag(tmp_path: Path) -> None:
    (problem,) = find_problems(config=toml(tmp_path, 'api_keys = [1, "cs_id_topsecret"]'))
    assert "topsecret" not in problem
    assert "--api-keys " not in CliRunner().invoke(command(), ["--help"]).output
    assert "topsecret" not in repr(Settings(api_keys=("cs_id_topsecret",)))


def test_settings_are_immutable() -> None:
    with pytest.raises(dataclasses.FrozenInstanceError):
        Settings().port = 1  # type: ignore[misc]


def command() -> click.Command:
    @click.command()
    @setting_options(defaults={"drain_s": 0.0})
    def show(flags: dict[str, object], config: Path | None) -> None:
        given = {name: value for name, value in flags.items() if value not in (None, ())}
        settings = load_settings(flags=flags, env={}, config=config).settings
        click.echo(
            f"{sorted(given)} {settings.port} {settings.open} {settings.search_index}"
            f" {settings.drain_s:g}"
        )

    return show


def test_only_the_given_flags_are_passed_to_the_command(tmp_path: Path) -> None:
    config = toml(tmp_path, "drain_s = 9")
    arguments = ["--port", "4100", "--open", "--no-search-index", "--config", str(config)]
    result = CliRunner().invoke(command(), arguments, catch_exceptions=False)
    assert result.output == "['open', 'port', 'search_index'] 4100 True False 9\n"
    nothing = CliRunner().invoke(command(), [], catch_exceptions=False)
    assert nothing.output == "[] 4000 False True 5\n"


def test_help_shows_only_the_common_options() -> None:
    text = CliRunner().invoke(command(), ["--help"]).output
    assert "--port" in text and "default: 4000" in text
    assert "--parts-max" not in text and "--constant" not in text


def test_every_setting_has_a_description_and_every_number_a_range() -> None:
    for row in SPECS:
        assert len(row.reason) > 20, row.name
        assert row.kind not in (int, float) or (row.low is not None and row.high is not None), (
            row.name
        )
        for unit in ("bytes", "s"):
            assert (f"_{unit}" in row.name + "_") == (row.unit == unit) or not row.name.endswith(
                f"_{unit}"
            ), row.name


def test_the_settings_page_is_up_to_date() -> None:
    page = (REPOSITORY / "docs/reference/settings.md").read_text(encoding="utf-8")
    assert page == tool("settings_docs").documentation(), "run `make generate`"
