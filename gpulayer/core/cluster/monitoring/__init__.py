"""Derive notifications and the details of events from the entries of the log.

For example, the entry that declares gpu1 lost also queues a notification (notifications.py), so a change of leader
cannot lose it. troubles.py remembers this *trouble*, so that gpu1's return is announced too. Begin with
notifications.py.
"""
