"""The types of the API's responses, by subject. A key that has been released must stay.

For example, access.py declares what a listed token looks like. mypy checks the handler against that type, and the
OpenAPI document is derived from it. Begin with job_actions.py.
"""
