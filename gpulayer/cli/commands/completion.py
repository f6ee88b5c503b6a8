"""gpulayer completion. cyclopts generates the script."""

from typing import Literal

lazy from cyclopts.completion.detect import ShellDetectionError, detect_shell

from gpulayer.cli.help.declaration import Help
from gpulayer.cli.render import note
from gpulayer.model.errors import GpulayerError, InvalidRequest
lazy from gpulayer.cli.app import make_app

Shell = Literal["bash", "zsh", "fish"]


@Help(
    examples={
        "Install it for the current shell.": "gpulayer completion --install",
        "Print the script for zsh.": "gpulayer completion zsh",
    },
    arguments="[SHELL]",
)
def completion(shell: Shell | None = None, /, *, install: bool = False) -> None:
    """Print a shell's completion script, or install it for this user.

    Parameters
    ----------
    shell
        The shell. Default: the current one.
    install
        Write the script where the shell finds it.
    """
    if shell is None:
        try:
            found = detect_shell()
        except ShellDetectionError:
            raise InvalidRequest("cannot detect the current shell", hint="name it: gpulayer completion bash") from None
        if found not in ("bash", "zsh", "fish"):
            raise InvalidRequest(f"no completion for {found}", hint="use gpulayer completion bash, zsh or fish")
        shell = found
    if not install:
        print(make_app().generate_completion(shell=shell))
        return
    try:
        path = make_app().install_completion(shell=shell)
    except OSError as error:
        raise GpulayerError(
            f"cannot write the completion: {error.strerror} ({error.filename})",
            hint=f"print it instead: gpulayer completion {shell}",
        ) from error
    note(f"installed {path}; it takes effect in new {shell} sessions")
