"""Makes `python -m context_node` run the `contextstore` command."""

from context_node.cli import main

if __name__ == "__main__":
    main(prog_name="contextstore")
