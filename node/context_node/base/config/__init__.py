"""A node's configuration. Command-line flags override environment variables, which override the
TOML file.

    loaded = load_settings(flags={"port": 4100}, config=Path("node.toml"))

- `settings` declares all the settings.
- `specs` provides the helpers for declaring them.
- `sources` reads and validates their values, and reports all errors in one `SettingsError`.
"""
