"""Choose which variables of a `gpulayer run` are recorded for its rerun, and compare two shells. Pure."""

import re
from collections.abc import Mapping

# Whole words, because MAX_TOKENS and TOKENIZERS_PARALLELISM are part of an experiment.
_CREDENTIAL_NAME = (
    r"(?i)PASSW(OR)?D|PASSPHRASE|SECRET|CREDENTIAL|WEBHOOK|CONNECTION_STRING|^(BW|OP)_SESSION"
    r"|(TOKEN|API_?KEYS?)(_|\d|$)|(KEYS?|PASS|._PWD?)(_ID|_?\d+)?$"
    r"|(^|_)(PAT|AUTH|AUTHORIZATION|COOKIES?|DSN|JWT|SAS)(_|\d|$)"
)
_CREDENTIAL_VALUE = (
    r"://(?>[^/@\s]*?:(?!\d+/))(?:(?!://)[^@\s])*+@"  # user:password@, sought only up to the next URL
    r"|https?://[^/@\s]+@|PRIVATE KEY-----|\bBearer \S"
    r"|(?i:(token|password|passwd|pwd|secret|key|sig|signature)\"?\s*(=|\":|: )\s*\S)"
    r"|\b(hf_|sk-|gh[pousr]_|github_pat_|glpat-|xox[abp]-|AKIA|eyJ)[\w-]{16}"
)
# These differ between any two terminals.
_OF_A_LOGIN = (
    r"PWD|OLDPWD|SHLVL|TERM|COLORTERM|COLORFGBG|COLUMNS|LINES|LS_COLORS|PS\d|PROMPT_COMMAND|MOTD_SHOWN|MAIL|BROWSER"
    r"|TMPDIR|XAUTHORITY|KRB5CCNAME|GIT_ASKPASS|VTE_VERSION|WSL_INTEROP|SYSTEMD_EXEC_PID|LC_TERMINAL.*|LESS.*|ZELLIJ.*"
    r"|XDG_(RUNTIME_DIR|SESSION_.*|CURRENT_DESKTOP)|HIST(FILE|SIZE|FILESIZE|CONTROL|TIMEFORMAT)"
    r"|(SSH|DBUS|TERM|TMUX|VSCODE|KITTY|ITERM|WEZTERM|ALACRITTY|WT|GNOME|KONSOLE|STARSHIP|ATUIN|DIRENV|GPULAYER)_.*"
)


def is_credential(name: str, value: str) -> bool:
    return bool(re.search(_CREDENTIAL_NAME, name) or re.search(_CREDENTIAL_VALUE, value))


def is_noise(name: str) -> bool:
    return re.fullmatch(_OF_A_LOGIN, name) is not None


def of_experiment(variables: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that are recorded."""
    return {name: value for name, value in variables.items() if not is_noise(name) and not is_credential(name, value)}


def repeated(recorded: Mapping[str, str], callers: Mapping[str, str]) -> dict[str, str]:
    """Return the recorded variables, with the credentials and the login of the caller."""
    own = of_experiment(callers)
    return {name: value for name, value in callers.items() if name not in own} | dict(recorded)


def differences(recorded: Mapping[str, str], callers: Mapping[str, str]) -> list[str]:
    """Describe them by name, such as `LR (now unset)`. A value may be a secret that nothing has recognized."""
    own = of_experiment(callers)
    return [
        *(f"{name} (now unset)" for name in sorted(recorded.keys() - callers.keys())),
        *(f"{name} (changed)" for name in sorted(recorded.keys() & callers.keys()) if recorded[name] != callers[name]),
        *(f"{name} (new)" for name in sorted(own.keys() - recorded.keys())),
    ]
