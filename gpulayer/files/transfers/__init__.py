"""Read, send and write directory trees. Bundles, checkpoints and `job cp` share one reader and one writer.

For example, in a `job cp`, tree_reader.py lists the entries, and tree_copy.py sends them as frames. tree_receiver.py
writes them through tree_writer.py, which keeps every path inside the destination. After an interruption, the *held*
files (held_files.py) are not sent again. Begin with tree_reader.py.
"""
