"""`zmesh completion`: shell completion for commands, options and node names."""

import click
from click.shell_completion import get_completion_class


@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(shell: str) -> None:
    """Print the completion script for SHELL.

    \b
    bash: zmesh completion bash > ~/.local/share/bash-completion/completions/zmesh
    zsh:  zmesh completion zsh > ~/.zfunc/_zmesh    (with ~/.zfunc in fpath, before compinit)
    fish: zmesh completion fish > ~/.config/fish/completions/zmesh.fish
    """
    found = get_completion_class(shell)
    assert found is not None
    from .main import main

    click.echo(found(main, {}, "zmesh", "_ZMESH_COMPLETE").source())
