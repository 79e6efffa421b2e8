"""Differential tests against git. Runs random histories of a collection and its clones, compared
with git with one file for each record; and of a namespace and its clone, compared with git with one
file for each collection.
"""

import collections
import functools
import itertools
import os
import random
import subprocess

import pytest
from nodes import LONG
from support import command

import ratoon

HISTORIES = 50 if LONG else 2
STEPS, KEYS, CLONES_MAX = 60, 8, 4


class Git:
    """A repository. Unless it `merges_text`, it merges neither text nor renames."""

    def __init__(self, directory, merges_text=False):
        self.directory = directory
        self.merges_text = merges_text
        self("init", "--initial-branch=main")
        (directory / ".git/info").mkdir(exist_ok=True)
        (directory / ".git/info/attributes").write_text("" if merges_text else "* -merge\n")
        self.commit()

    def __call__(self, *arguments, check=True):
        settings = ["-c", "user.name=test", "-c", "user.email=test@example.com", "-c", f"merge.renames={self.merges_text}"]
        environment = os.environ | {"GIT_CONFIG_GLOBAL": os.devnull}
        line = ["git", *settings, *arguments]
        return subprocess.run(line, cwd=self.directory, env=environment, check=check, capture_output=True, text=True).stdout

    def commit(self):
        self("add", "--all")
        self("commit", "--allow-empty", "--message=step")

    def content(self):
        return {path.name: path.read_bytes() for path in self.directory.iterdir() if path.is_file()}

    def set(self, key, value):
        if value is None:
            (self.directory / key).unlink(missing_ok=True)
        else:
            (self.directory / key).write_bytes(value)

    def begin_merge(self, commit):
        """Returns the conflicts."""
        self("merge", "--no-commit", "--no-ff", commit, check=False)
        return self.conflicts()

    def begin_revert(self, commit):
        """Returns the conflicts."""
        self("revert", "--no-commit", "--mainline=1", commit, check=False)
        return self.conflicts()

    def conflicts(self):
        return self("diff", "--name-only", "--diff-filter=U").split()

    def head(self):
        return self("rev-parse", "HEAD").strip()

    def take(self, key, side):
        stage = {"ours": 2, "theirs": 3}[side]
        self.set(key, self("show", f":{stage}:{key}", check=False).encode() or None)


class History:
    def __init__(self, db, directory, seed):
        self.git, self.random = Git(directory), random.Random(seed)
        self.collections = {"main": db.collection("main", ratoon.BYTES).create()}
        self.sources = {}
        # For each clone: its index and its commit after each write since it last exchanged changes with its source.
        self.revisions = {}
        # The collection, the index and the commit of each merge and revert that has changed something.
        self.logged = []
        self.conflicts = self.merges = self.reverts = 0

    def clone(self):
        source, name = self.random.choice(list(self.collections)), f"clone{len(self.sources)}"
        self.collections[name] = self.collections[source].clone(name)
        self.sources[name], self.revisions[name] = source, []
        self.git("checkout", "-b", name, source)
        return name

    def write(self):
        name = self.random.choice(list(self.collections))
        self.git("checkout", name)
        for _ in range(self.random.randint(1, 3)):
            key, value = f"k{self.random.randrange(KEYS)}", self.random.choice([None, 1, 2, 3])
            # Some versions of git find renames in spite of the setting, so no two keys have equal values.
            value = value and f"{key}={value}".encode()
            self.git.set(key, value)
            version = None
            if value is None:
                self.collections[name].delete(key)
            else:
                version = self.collections[name].put(key, value)
        self.git.commit()
        if name in self.revisions and version:
            self.revisions[name].append((version, self.git.head()))
        return name

    def merge(self, is_update):
        name = self.random.choice(list(self.sources))
        clone, target, commit = self.collections[name], self.sources[name], name
        if is_update:
            target, commit = name, target
        elif self.revisions[name] and self.random.random() < 0.4:
            index, commit = self.random.choice(self.revisions[name])
            clone = clone.at(index)
        self.git("checkout", target)
        conflicts = self.git.begin_merge(commit)
        assert [found.key for found in clone.diff(update=is_update) if found.conflict] == conflicts
        merge = functools.partial(self.collections[commit].merge, into=clone) if is_update else clone.merge
        self.resolve(target, merge, conflicts)
        self.revisions[name] = []
        self.merges += 1
        return target

    def revert(self):
        target, index, commit = self.random.choice(self.logged)
        collection = self.collections[target]
        self.git("checkout", target)
        conflicts = self.git.begin_revert(commit)
        assert [found.key for found in collection.diff(revert=index) if found.conflict] == conflicts
        self.resolve(target, functools.partial(collection.revert, index), conflicts)
        self.reverts += 1
        return target

    def resolve(self, target, merge, conflicts):
        if conflicts:
            with pytest.raises(ratoon.MergeConflict):
                merge()
        choices = {key: self.random.choice(["ours", "theirs"]) for key in conflicts}
        changed = merge(resolve=choices)
        for key, side in choices.items():
            self.git.take(key, side)
        self.git.commit()
        if changed:
            self.logged.append((target, next(self.collections[target].log()).index, self.git.head()))
        self.conflicts += len(conflicts)

    def step(self):
        draw = self.random.random()
        if not self.sources or (draw < 0.08 and len(self.sources) < CLONES_MAX):
            changed = self.clone()
        elif draw > 0.88 and self.logged:
            changed = self.revert()
        else:
            changed = self.merge(is_update=draw < 0.2) if draw < 0.35 else self.write()
        assert dict(self.collections[changed].items()) == self.git.content()


@pytest.mark.parametrize("seed", range(HISTORIES))
def test_merges_updates_and_reverts_have_the_content_and_the_conflicts_of_git(db, tmp_path, seed):
    history = History(db, tmp_path, seed)
    for _ in range(STEPS):
        history.step()
    print(f"merges: {history.merges}, reverts: {history.reverts}, conflicts: {history.conflicts}")
    assert history.merges > 0


def text_of(records):
    """A collection as a file. Git finds a rename by the filler, which also keeps the lines of two keys apart."""
    filler = random.Random(records["identity"])
    lines = []
    for key, value in sorted(records.items()):
        lines += [filler.randbytes(16).hex() for _ in range(4)]
        lines.append(f"{key}={value}")
    return "\n".join(lines).encode()


class NamespaceHistory:
    """Names and values are never reused, because git cannot follow a file whose name another one has taken."""

    def __init__(self, cluster, db, directory, seed):
        self.cluster = cluster
        self.git = Git(directory, merges_text=True)
        self.random = random.Random(seed)
        self.numbers = itertools.count()
        self.counts = collections.Counter()
        # The index and the commit of each merge into main that was not reverted yet.
        self.logged = []
        # The identities of the collections that a revert has written.
        self.reverted = set()
        db["items"].drop()
        self.sides = {"main": db}
        self.branch()

    def branch(self):
        self.sides["branch"] = self.sides["main"].clone()
        self.git("checkout", "-B", "branch", "main")

    def records(self, side):
        db = self.sides[side]
        return {name: dict(db[name].items()) for name in db.collections()}

    def files(self, side):
        return {name: text_of(records) for name, records in self.records(side).items()}

    def change(self, side):
        db = self.sides[side]
        names = db.collections()
        number = next(self.numbers)
        action = self.random.choice(["put", "put", "rename", "drop"]) if len(names) > 2 else "create"
        if action == "create":
            created = db[f"c{number}"].create()
            for key in ["identity", "x", "y"]:
                created[key] = number
        elif action == "put":
            db[self.random.choice(names)][self.random.choice("xy")] = number
        elif action == "rename":
            command(self.cluster, "collection", "rename", db[self.random.choice(names)].name, f"{db.namespace}/c{number}")
        else:
            db[self.random.choice(names)].drop(detach_clones=True)
        self.git("checkout", side)
        files = self.files(side)
        for name in {*names, *files}:
            self.git.set(name, files.get(name))
        self.git.commit()

    def merge(self, target, other):
        branch = self.sides["branch"]
        before = self.records(target)
        self.git("checkout", target)
        conflicts = self.git.begin_merge(other)
        merge = branch.merge if target == "main" else functools.partial(self.sides["main"].merge, into=branch)
        if not self.conclude(target, merge, branch.diff(update=target == "branch"), conflicts):
            self.branch()
        elif target == "main" and self.records(target) != before:
            self.logged.append((next(self.sides[target].log()).index, self.git.head()))

    def revert(self):
        main = self.sides["main"]
        index, commit = self.logged.pop(self.random.randrange(len(self.logged)))
        before = self.records("main").values()
        self.git("checkout", "main")
        conflicts = self.git.begin_revert(commit)
        self.conclude("main", functools.partial(main.revert, index), main.diff(revert=index), conflicts)
        self.reverted |= {records["identity"] for records in self.records("main").values() if records not in before}
        self.counts["revert"] += 1

    def conclude(self, target, merge, diff, conflicts_of_git):
        """Returns whether both have merged. Otherwise neither has changed anything."""
        differences = list(diff)
        self.counts.update(found.collection_change for found in differences if found.collection_change)
        conflicts = [found for found in differences if found.conflict]
        if conflicts:
            assert conflicts_of_git or all(self.is_written_back(found) for found in conflicts)
            with pytest.raises(ratoon.MergeConflict):
                merge()
            self.git("reset", "--hard")
        else:
            assert not conflicts_of_git
            merge()
            self.git.commit()
        assert self.files(target) == self.git.content()
        return not conflicts

    def is_written_back(self, conflict):
        """The one difference from git: against a drop, a write counts even if a revert has undone it."""
        records = (self.records("main") | self.records("branch")).get(conflict.collection, {})
        return conflict.collection_change == "conflict" and records.get("identity") in self.reverted

    def step(self):
        draw = self.random.random()
        if draw < 0.2:
            self.merge("main", "branch")
        elif draw < 0.32:
            self.merge("branch", "main")
        elif draw < 0.4 and self.logged:
            self.revert()
        else:
            self.change(self.random.choice(["main", "branch", "branch"]))


@pytest.mark.parametrize("seed", range(HISTORIES))
def test_drops_and_renames_are_merged_and_reverted_as_by_git(ratoon_cluster, db, tmp_path, seed):
    history = NamespaceHistory(ratoon_cluster, db, tmp_path, seed)
    for _ in range(STEPS):
        history.step()
    print(dict(history.counts))
    assert history.counts
