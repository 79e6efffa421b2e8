"""Gives each test its own clone of a namespace. docs/tests.md shows how to use it."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta

import pytest

from . import dev
from ._api_blocking import Client, connect
from ._location import Connection


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.getgroup("ratoon").addoption(
        "--ratoon-profile", metavar="PROFILE", help="test on the cluster of this profile instead of a temporary one"
    )


@pytest.fixture(scope="session")
def ratoon_cluster() -> Iterator[dev.DevCluster]:
    """A temporary cluster of one node, with its URL and token."""
    with dev.cluster() as cluster:
        yield cluster


@pytest.fixture(scope="session")
def ratoon_client(request: pytest.FixtureRequest) -> Client:
    """A client of the temporary cluster, or of the one that --ratoon-profile names."""
    profile = request.config.getoption("--ratoon-profile")
    if profile:
        return connect(profile)
    cluster: dev.DevCluster = request.getfixturevalue("ratoon_cluster")
    return cluster.connect()


@pytest.fixture(scope="session")
def ratoon_template(ratoon_client: Client) -> Client:
    """The namespace that each test gets a clone of. Override this fixture to choose or fill it."""
    return ratoon_client


@pytest.fixture
def ratoon_db(ratoon_template: Client, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    """A client whose namespace is a clone of the template. It is purged after the test, or a day after a crash.

    During the test, ``ratoon.connect()`` leads to this clone, too, also in child processes.
    """
    with ratoon_template.clone(ttl=timedelta(days=1)) as clone:
        monkeypatch.setenv("RATOON_PROFILE", str(clone._connection.native.profile_path()))
        monkeypatch.setenv("RATOON_NAMESPACE", clone.namespace)
        monkeypatch.setattr(Connection, "current_test", clone.namespace)
        monkeypatch.setattr(clone._connection, "has_default_profile", False)
        yield clone
