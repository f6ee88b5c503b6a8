"""The signals of Linux. A client's own `signal` module has other numbers on macOS, and few signals on Windows."""

_IN_ORDER = (
    *("HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2", "PIPE", "ALRM"),
    *("TERM", "STKFLT", "CHLD", "CONT", "STOP", "TSTP", "TTIN", "TTOU", "URG", "XCPU", "XFSZ", "VTALRM", "PROF"),
    *("WINCH", "IO", "PWR", "SYS"),
)
SIGNAL_NAMES = {number: f"SIG{name}" for number, name in enumerate(_IN_ORDER, 1)} | {34: "SIGRTMIN", 64: "SIGRTMAX"}
