"""Who may do what: owners, people, keys, their token counts, and the cluster's credentials.

An *owner* is a name on jobs and secrets. A *person* is the record for such a name, and her *standing* says whether she
may use the cluster at all. For example, if Alice's record (people.py) is past its end date, standing.py refuses her
even with a valid token. A *principal* is an owner together with a Unix account and an agent, and principal.py says
which jobs are her own. Begin with people.py.
"""
