"""gpulayer run. On macOS and Windows, command.py and rerun.py refuse before they import what needs Linux."""
