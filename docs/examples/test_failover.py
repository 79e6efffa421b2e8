import ratoon


def test_orders_survive_the_loss_of_the_leader(ratoon_chaos):
    orders = ratoon.connect()["orders"].create()
    orders["1"] = {"total": 10}
    ratoon_chaos.kill("leader")
    orders["2"] = {"total": 20}
    ratoon_chaos.check()
    assert list(orders) == ["1", "2"]
