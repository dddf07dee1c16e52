"""Entry point for `python -m rocinante`, which runs the `rocinante` command."""

from rocinante.cli.main import main

if __name__ == "__main__":
    main()
