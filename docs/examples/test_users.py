"""Each test gets its own copy of the data. Usage: pytest test_users.py"""

import pytest
import ratoon


@pytest.fixture(scope="session")
def ratoon_template(ratoon_client):
    template = ratoon_client.create_namespace("template")
    template["users"].create()["alice"] = {"age": 33}
    return template


def test_a_birthday(ratoon_db):
    ratoon.connect()["users"].patch("alice", {"age": 34})  # as the application would
    assert ratoon_db["users"]["alice"] == {"age": 34}


def test_the_next_test_sees_nothing_of_it(ratoon_db):
    assert ratoon_db["users"]["alice"] == {"age": 33}
