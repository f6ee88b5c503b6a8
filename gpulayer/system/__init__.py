"""What differs between Linux, macOS and Windows. Only the client runs on the last two (docs/reference/laptops.md).

For example, `gpulayer job shell` uses the terminal through console.py, which turns to windows_console.py on Windows.
For `gpulayer up` on a Mac, host.py raises an error that says that Linux is needed. Begin with host.py.
"""
