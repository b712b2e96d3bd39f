"""`contextstore strategy`: list installed strategy plugins, and check one."""

import asyncio
from collections import defaultdict
from importlib.metadata import entry_points
from typing import Any

import click
import msgspec

from context_node.server.exits import CannotStart, WorkFailed

ENTRY_POINT_GROUP = "contextstore.strategies"


@click.group()
def strategy() -> None:
    """List strategies of other packages, and check whether one keeps the rules.

    A strategy is a Python function of messages and a budget, which a package names in the
    entry-point group `contextstore.strategies`.

    Examples:

    \b
        contextstore strategy list
        contextstore strategy check my_strategy
    """


@strategy.command("list")
def list_strategies() -> None:
    """Print the installed strategies, one per line."""
    for entry in sorted(entry_points(group=ENTRY_POINT_GROUP)):
        click.echo(f"{entry.name}  {entry.value}")


@strategy.command("check")
@click.argument("name")
@click.option("--config", default="{}", help="The strategy's `config` as a JSON object.")
@click.option(
    "--timeout-s", default=10.0, show_default=True, help="Maximum duration of one call in seconds."
)
def check(name: str, config: str, timeout_s: float) -> None:
    """Try a strategy on conversations of all kinds.

    NAME is an installed strategy, a package that has one, or `module:function`. The exit code is 1
    if the strategy breaks a rule.

    Examples:

    \b
        contextstore strategy check my_strategy
        contextstore strategy check my_package.strategies:shorten --config '{"keep": 3}'
    """
    from context_node.compactors.calls import RunError
    from context_node.compactors.plugins.conformance import CALL_RULES, RULES, check_plugin

    try:
        arguments = msgspec.json.decode(config, type=dict[str, Any])
    except msgspec.DecodeError as error:
        raise CannotStart("--config must be a JSON object.") from error
    is_broken = False
    for found in _names(name):
        try:
            findings = asyncio.run(check_plugin(found, arguments, timeout_s))
        except RunError as error:
            raise CannotStart(
                f"There is no strategy {found!r}. `contextstore strategy list` shows those that are"
                " installed."
            ) from error
        by_rule = defaultdict(list)
        for finding in findings:
            by_rule[finding.rule].append(finding)
        is_known = not by_rule.keys() & set(CALL_RULES)
        click.echo(found)
        for rule in RULES:
            state = "FAILED" if rule in by_rule else "ok" if is_known else "?"
            click.echo(f"  {state:6}  {rule}")
            for finding in by_rule[rule][:1]:
                click.echo(f"          With {finding.case}: {finding.text}")
        if not is_known:
            click.echo("  ?: unknown until it returns messages in every case")
        is_broken = is_broken or bool(findings)
    if is_broken:
        raise WorkFailed("The strategy breaks rules.")


def _names(name: str) -> list[str]:
    """The strategies of a package, as pip or `import` names it, or else the name itself."""
    entries = entry_points(group=ENTRY_POINT_GROUP)
    if ":" in name or name in entries.names:
        return [name]
    return [
        entry.name
        for entry in entries
        if name == entry.module.partition(".")[0] or (entry.dist and name == entry.dist.name)
    ] or [name]
