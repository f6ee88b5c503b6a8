"""The operations on tokens, keys, people and secrets.

A *token* opens the API with a role, and a *key* opens services at the gateway. A *person* owns both, so that one
suspension closes all of them. The check of each request is in api/http/access.py.

For example, `gpulayer token create` reaches new_tokens.py, which draws a secret, commits only its digest, and returns
the secret once. Begin with new_tokens.py.
"""
