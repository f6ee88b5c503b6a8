"""The subjects that a cluster works without. Each may use the core, and none uses another.

The core names them only in three tables: cli/command_tree.py for commands, api/http/operation_table.py for the API, and
cli/optional_calls.py for the few calls. The package gpulayer itself exports `Executor`.
"""
