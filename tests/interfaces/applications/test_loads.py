"""`Collection.load`, which uses the importer of the client library."""

import pytest
from support import unique

import ratoon


@pytest.fixture
def prices(db):
    collection = db[unique("prices")].create()
    collection.load({"eu/a": 1, "eu/b": 1, "eu/c": 1, "us/a": 1}.items())
    return collection


def test_a_load_replaces_only_its_prefix(prices):
    loaded = prices.load({"d": 2, "b": 2, "a": 1}.items(), prefix="eu/", replace=True, max_removed=1)
    assert loaded == ratoon.Loaded(new=1, changed=1, unchanged=1, removed=1)
    assert dict(prices.items()) == {"eu/a": 1, "eu/b": 2, "eu/d": 2, "us/a": 1}
    assert not prices.cancel()


@pytest.mark.parametrize(
    ("records", "code"),
    [([], "empty_input"), ([("x", 1)], "too_many_removed"), ([("x", 1), ("y", 1), ("x", 2)], "duplicate_key")],
)
def test_a_refused_load_changes_nothing(prices, records, code):
    with pytest.raises(ratoon.Error) as refused:
        prices.load(records, replace=True, max_removed=3)
    assert refused.value.code == code
    assert prices.count() == 4


def test_the_limit_of_removals_may_be_a_share(prices):
    kept = list(prices.items())[:2]
    for limit, code in [("49%", "too_many_removed"), ("half", "invalid_argument")]:
        with pytest.raises(ratoon.Error) as refused:
            prices.load(kept, replace=True, max_removed=limit)
        assert refused.value.code == code
    assert prices.load(kept, replace=True, max_removed="50%").removed == 2


def test_a_load_removes_at_most_a_tenth_unless_it_may_remove_all(prices):
    with pytest.raises(ratoon.Error) as refused:
        prices.load(list(prices.items())[:3], replace=True)
    assert (refused.value.code, prices.count()) == ("too_many_removed", 4)
    assert prices.load([], replace=True, allow_empty=True).removed == 4


def test_an_input_that_raises_is_not_taken_for_a_whole_one(prices):
    def failing():
        for number in range(6_000):
            yield str(number), number
        raise OSError("the source has failed")

    with pytest.raises(OSError, match="the source has failed"):
        prices.load(failing(), replace=True)
    assert prices.count() == 4
