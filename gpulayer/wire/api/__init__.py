"""The JSON of the HTTP API, which the daemon and the client share.

For example, fields.py parses a submission within its bounds, and job_spec.py turns it into a specification. jobs.py
builds the status that is returned, and schema.py derives the OpenAPI schemas from the same types. Begin with
job_spec.py.
"""
