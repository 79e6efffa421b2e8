"""Reviews, merges, updates and the commit history, in Python and by HTTP."""

import pytest
from support import collection_name, command, unique

import ratoon


@pytest.fixture
def branch(db, items):
    items["eu/1"] = {"name": "Ada", "price": 1}
    db["orders"].create()
    with db.clone() as branch:
        yield branch


def test_a_namespace_is_merged_as_it_was_reviewed_and_the_log_leads_back(db, items, branch):
    db.tag("before", message="Friday", author="Ada")
    branch["items"].patch("eu/1", {"price": 2})
    branch["orders"]["1"] = {}
    review = list(branch.diff())
    assert [(found.collection, found.key) for found in review] == [("items", "eu/1"), ("orders", "1")]
    branch["orders"]["unreviewed"] = {}
    assert branch.at(review[0].index).merge(into=db.namespace, message="Raise the price") == 2
    assert list(db["orders"].keys()) == ["1"]
    assert [found.key for found in db.diff(db.at("before"))] == ["eu/1", "1"]
    merged, tagged = items.log()
    assert (merged.kind, merged.message, merged.origin) == ("merge", "Raise the price", branch["items"].name)
    assert (tagged.tag, tagged.author, db.at("before")["items"]["eu/1"]["price"]) == ("before", "Ada", 1)
    assert items.restore(merged.undo_index, message="Monday") == 1
    assert items["eu/1"]["price"] == 1


def test_a_clone_takes_over_the_changes_of_its_source_by_field_or_by_choice(db, items, branch):
    items.patch("eu/1", {"name": "Grace"})
    branch["items"].patch("eu/1", {"price": 2})
    items["k"], branch["items"]["k"] = 1, 2
    assert [found.key for found in branch.diff(update=True, by_field=True) if found.conflict] == ["k"]
    with pytest.raises(ratoon.MergeConflict):
        db.merge(into=branch, by_field=True)
    assert db.merge(into=branch, by_field=True, resolve={"items/k": "ours"}) == 1
    reviewed = items.put("late", 1)
    items["later"] = 1
    with pytest.raises(ratoon.ConditionFailed):
        branch.merge(if_unchanged_since=reviewed)
    branch.merge()
    assert (items["eu/1"], items["k"]) == ({"name": "Grace", "price": 2}, 2)


def test_a_collection_is_merged_into_its_clone_or_its_source_and_into_no_other(db, items):
    with items.clone() as clone:
        items["k"] = 1
        reviewed = clone.put("own", 1)
        clone["late"] = 1
        with pytest.raises(ratoon.ConditionFailed):
            items.merge(into=clone, if_unchanged_since=reviewed)
        with pytest.raises(ratoon.ConditionFailed):
            clone.merge(into=db["other"].create())
        assert (items.merge(into=clone.name), list(items), clone["k"]) == (1, ["k"], 1)
        assert clone.merge(into=items) == 2


def test_a_diff_previews_a_choice_of_sides_or_a_restore_with_or_without_values(items):
    first = items.put("a", 0)
    with items.clone() as clone:
        items["a"], items["b"], clone["a"], clone["b"] = 1, 1, 2, 2
        assert [found.conflict for found in clone.diff()] == [True, True]
        [chosen] = clone.diff(on_conflict="ours", resolve={"b": "theirs"})
        assert (chosen.key, chosen.conflict, chosen.new.value) == ("b", False, 2)
        assert [found.new.data for found in clone.diff(keys_only=True)] == [b"", b""]
    assert [(found.key, found.new and found.new.value) for found in items.diff(restore=first)] == [("a", 0), ("b", None)]
    assert [version.record.data for version in items.log("a", keys_only=True)] == [b"", b""]


def test_http_shows_a_diff_and_a_patch_merges_and_restores(admin, db, items, branch):
    name = branch.namespace
    branch["items"].patch("eu/1", {"price": 2})
    items["k"], branch["items"]["k"] = 1, 2
    page = admin.rpc("Changes/Diff", to=name)
    assert (page["from"], [found["conflict"] for found in page["differences"]]) == (collection_name(items.name), [False, True])
    patch = admin.ok(f"GET /v1/patch/{name}/items/eu/1?from={items.name}")
    assert patch["fields"] == [{"path": "/price", "from": "1", "to": "2"}]
    assert admin.post("Changes/Merge", {"clone": name}).failure[1] == "merge_conflict"
    rules = {"resolutions": [{"collection": "items", "key": b"k", "take": "ON_CONFLICT_OURS"}]}
    merged = admin.rpc("Changes/Merge", clone=name, revision={"index": page["to_index"]}, rules=rules, note={"message": "why"})
    assert (merged["target"], merged["changed"], items["k"]) == (db.namespace, "1", 1)
    [entry] = admin.rpc("Changes/Log", scope=items.name)["entries"]
    assert admin.rpc("Changes/Restore", scope=items.name, revision={"index": entry["undo_index"]})["changed"] == "1"


def test_the_patch_of_a_file_compares_its_lines(admin, items):
    for name, lines in [("old", "a\nb\n"), ("new", "a\nc\n")]:
        with items.open("f", "wb") as file:
            file.write(("same\n" * 20_000 + lines).encode())
        items.tag(name)
    assert admin.ok(f"GET /v1/patch/{items.name}/f?from_at=old&at=new")["unified"].endswith(" a\n-b\n+c\n")


def test_an_import_is_in_the_log_and_can_be_undone_beyond_the_history(ratoon_cluster, db, tmp_path):
    name, path = f"{db.namespace}/{unique('c')}", tmp_path / "input"
    db[name].create(history=0)
    for count, message in [(3, "first"), (2, "one batch"), (12_000, "a load")]:
        path.write_text("".join(f'{{"id": {number}, "of": {count}}}\n' for number in range(count)))
        command(ratoon_cluster, "import", str(path), name, "--key=id", "--replace", "--max-removed=1", "-m", message)
    entries = list(db[name].log())
    assert [(entry.kind, entry.message) for entry in entries] == [("import", text) for text in ("a load", "one batch", "first")]
    assert [db[name].at(entry.undo_index).count() for entry in entries[:2]] == [2, 3]


@pytest.mark.parametrize("interface", ["python", "http", "command line"])
def test_a_revert_restores_records_and_files_and_keeps_later_changes(ratoon_cluster, admin, db, items, interface):
    def write_file(collection, content):
        with collection.open("model", "wb") as file:
            file.write(content * 100_000)

    for collection in [items, db["gone"].create()]:
        collection["k"] = "old"
        write_file(collection, b"old")
    with db.clone() as branch:
        branch["gone"].drop()
        branch["items"]["k"] = "new"
        write_file(branch["items"], b"new")
        page = admin.rpc("Changes/Diff", to=branch.namespace)
        assert (page["from"], page.get("to")) == (collection_name(db["gone"].name), None)
        branch.merge()
    index = next(db.log()).index
    items["later"] = 1
    command(ratoon_cluster, "namespace", "set", db.namespace, "--protected=true")
    assert admin(f"DELETE /v1/records/{items.name}/k").problem == (409, "read_only")
    if interface == "python":
        db.revert(index)
    elif interface == "http":
        admin.rpc("Changes/Revert", scope=db.namespace, index=index)
    else:
        command(ratoon_cluster, "revert", f"{db.namespace}/@{index}")
    assert next(db.log()).reverted_index == index
    assert items["later"] == 1
    for collection in [items, db["gone"]]:
        assert collection["k"] == "old"
        with collection.open("model", "rb") as file:
            assert file.read() == b"old" * 100_000


def test_an_import_is_reverted_whether_it_has_added_or_replaced_records(ratoon_cluster, items, tmp_path):
    path = tmp_path / "input"
    for version in [1, 2]:
        path.write_text("".join(f'{{"id": {number}, "v": {version}}}\n' for number in range(10_001)))
        command(ratoon_cluster, "import", str(path), items.name, "--key=id", "--replace")
    replacing, adding = items.log()
    items["later"] = 1
    assert items.revert(replacing.index) == 10_001
    assert items["7"]["v"] == 1
    items.revert(adding.index)
    assert list(items.keys()) == ["later"]
