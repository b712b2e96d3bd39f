"""The entry point of the `context-windows` command."""

import argparse
import sys

from context_windows.errors import WindowError


def main() -> None:
    """Run the command. If it fails, exit with a message that tells the user what to do."""
    try:
        from context_windows.replay import command
    except ModuleNotFoundError as error:
        sys.exit(f"The command needs {error.name}: install this package with its extra [replay].")
    parser = argparse.ArgumentParser(prog="context-windows")
    commands = parser.add_subparsers(required=True, metavar="COMMAND")
    summary = "compare ways to trim your conversations by the model's bill"
    command.add_arguments(commands.add_parser("replay", help=summary))
    try:
        command.run(parser.parse_args())
    except WindowError as error:
        sys.exit(error.message)
    except KeyboardInterrupt, BrokenPipeError:
        sys.exit(130)


if __name__ == "__main__":
    main()
