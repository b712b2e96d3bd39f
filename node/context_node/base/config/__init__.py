"""The settings of a node, read from flags, environment variables and a TOML file, in this order.

    loaded = load_settings(flags={"port": 4100}, config=Path("node.toml"))

`settings` is the table of all settings, declared with `specs`. `sources` reads and validates them,
and raises `SettingsError` with all that is wrong.
"""
