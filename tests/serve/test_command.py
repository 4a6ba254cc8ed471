"""The `zmesh serve` command."""

from click.testing import CliRunner

from zmesh_cli.serve import shutdown


def test_shutdown_accepts_rays_yes_flag() -> None:
    assert CliRunner().invoke(shutdown, ["-y", "--help"]).exit_code == 0
