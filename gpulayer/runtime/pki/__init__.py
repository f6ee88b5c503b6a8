"""The cluster's certificates and encryption keys.

For example, the first node creates the cluster's certificate authority (x509.py). A node that joins gets a certificate
from it, which keystore.py saves and every link between nodes presents. Begin with x509.py.
"""
