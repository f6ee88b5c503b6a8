"""The fixed location of result_reader.py, which belongs to api/transfers by its subject.

A running daemon starts that program by name, also after a newer release has been installed over the daemon's files. The
path is therefore part of the format lock. Add nothing here.
"""
