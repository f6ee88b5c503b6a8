"""Sign people in through an OpenID Connect *provider*, such as a company's identity service.

For example, Alice's browser returns from the provider with a code. provider.py exchanges the code for an ID token and
verifies the signature, and core/id_claims.py decides her name and role. Until then she is unauthenticated, so desk.py
and turns.py bound what she can cost the cluster. Begin with flow.py.
"""
