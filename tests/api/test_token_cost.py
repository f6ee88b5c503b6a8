"""A new login costs the same work, however many people the cluster has."""

from gpulayer.core.cluster.gateway import keys
from gpulayer.core.views import people
from tests.api.lab import Lab


def test_a_new_login_does_not_list_the_other_people(monkeypatch):
    lab = Lab()
    for number in range(10):
        lab.ada.quietly.post("/v1/tokens", {"role": "consumer", "user": f"student{number}"})
    listed = []
    record_of = people.record_of
    monkeypatch.setattr(people, "record_of", lambda state, name: listed.append(name) or record_of(state, name))
    monkeypatch.delattr(keys, "logins_by_name")

    again = lab.ada.quietly.post("/v1/tokens", {"role": "consumer", "user": "student3"})
    assert again["notes"] == ["the name student3 already has 1 login"]
    assert listed == ["ada", "student3"]
