"""taskd completion: shell completion for commands, options, tasks and nodes."""

import click

_SETUP_COMMANDS = {
    "bash": "echo 'eval \"$(taskd completion bash)\"' >> ~/.bashrc",
    "zsh": "echo 'eval \"$(taskd completion zsh)\"' >> ~/.zshrc",
    "fish": "taskd completion fish > ~/.config/fish/completions/taskd.fish",
}


@click.command(
    "completion",
    epilog="\b\nTo load it in every shell:\n" + "\n".join(f"  {line}" for line in _SETUP_COMMANDS.values()),
)
@click.argument("shell", type=click.Choice(list(_SETUP_COMMANDS)))
def completion(shell: str) -> None:
    """Print the completion script for a shell."""
    from click.shell_completion import get_completion_class

    from taskd.cli.main import cli

    completion_class = get_completion_class(shell)
    assert completion_class is not None, shell
    completer = completion_class(cli, {}, "taskd", "_TASKD_COMPLETE")
    # Avoid source(): for bash it runs bash to get the version, and fails if bash is missing.
    click.echo(completion_class.source_template % completer.source_vars())
