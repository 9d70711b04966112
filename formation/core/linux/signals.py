"""The numbers of signals in a guest, which are the same on amd64 and arm64. A client on macOS has others."""

_NAMES = (
    "HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM STKFLT "
    "CHLD CONT STOP TSTP TTIN TTOU URG XCPU XFSZ VTALRM PROF WINCH IO PWR SYS"
)
SIGNAL_NUMBERS = {name: number for number, name in enumerate(_NAMES.split(), 1)}
"""Maps a signal's name, without `SIG`, to its number."""
SIGNAL_NUMBERS |= {"IOT": 6, "CLD": 17, "POLL": 29, "RTMIN": 34, "RTMAX": 64}
