"""The `rocinante upgrade` command, which ends the rollback window of a held upgrade."""

import typer

from rocinante.cli.common import ClusterCliGroup, YesOption, confirm_action, get_settings, print_result, subcommand

app = typer.Typer(cls=ClusterCliGroup, help="Finalize a held upgrade.", no_args_is_help=True)


@app.callback()
def upgrade() -> None:
    """Finalize a held upgrade.

    Upgraded nodes keep the cluster version of the previous release, so that they can be rolled back. That ends when
    you finalize the upgrade, or begin the next one. `rocinante status` shows whether an upgrade is held."""


@subcommand(app, "finalize", "rocinante upgrade finalize", "rocinante upgrade finalize --yes")
def finalize_upgrade(ctx: typer.Context, yes: YesOption = False) -> None:
    """Raise the cluster version to that of the new release.

    All members must be up and run the new release. Afterward they cannot be rolled back. The command has no effect if
    the upgrade is already finalized.

    JSON output: `{cluster_version}`."""
    options = get_settings(ctx)
    confirm_action("this finalizes the upgrade, after which the nodes cannot be rolled back", yes=yes)
    with options.connect() as client:
        version = client.cluster.finalize_upgrade(timeout_s=options.timeout_s)
    print_result(ctx, {"cluster_version": version}, f"the upgrade is finalized: the cluster version is {version}")
