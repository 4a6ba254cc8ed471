"""The `zmesh serve` command."""

from click.testing import CliRunner

from zmesh_cli.serve import shutdown


def test_shutdown_takes_the_flag_that_scripts_for_ray_give() -> None:
    assert CliRunner().invoke(shutdown, ["-y", "--help"]).exit_code == 0
