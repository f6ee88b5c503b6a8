"""The command line. app.py is the entry point, and imports each command's module on demand."""
