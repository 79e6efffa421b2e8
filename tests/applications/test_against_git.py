"""Random histories of a collection and its clones, beside git with one file for each record.

`RATOON_GIT_HISTORIES` sets their number.
"""

import os
import random
import subprocess

import pytest

import ratoon

HISTORIES = int(os.environ.get("RATOON_GIT_HISTORIES", "8"))
STEPS, KEYS, CLONES_MAX = 60, 8, 4


class Git:
    """A repository that merges neither text nor renames."""

    def __init__(self, directory):
        self.directory = directory
        self("init", "--initial-branch=main")
        (directory / ".git/info").mkdir(exist_ok=True)
        (directory / ".git/info/attributes").write_text("* -merge\n")
        self.commit()

    def __call__(self, *arguments, check=True):
        settings = ["-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "merge.renames=false"]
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
        return self("diff", "--name-only", "--diff-filter=U").split()

    def take(self, key, side):
        stage = {"ours": 2, "theirs": 3}[side]
        self.set(key, self("show", f":{stage}:{key}", check=False).encode() or None)


class History:
    def __init__(self, db, directory, seed):
        self.git, self.random = Git(directory), random.Random(seed)
        self.collections = {"main": db.collection("main", ratoon.BYTES).create()}
        self.sources = {}
        # For each clone: its index and its commit after each write since it last exchanged changes with its source.
        self.moments = {}
        self.conflicts = self.merges = 0

    def clone(self):
        source, name = self.random.choice(list(self.collections)), f"clone{len(self.sources)}"
        self.collections[name] = self.collections[source].clone(name)
        self.sources[name], self.moments[name] = source, []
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
        if name in self.moments and version:
            self.moments[name].append((version, self.git("rev-parse", "HEAD").strip()))
        return name

    def merge(self, is_update):
        name = self.random.choice(list(self.sources))
        clone, target, commit = self.collections[name], self.sources[name], name
        if is_update:
            target, commit = name, target
        elif self.moments[name] and self.random.random() < 0.4:
            index, commit = self.random.choice(self.moments[name])
            clone = clone.at(index)
        self.git("checkout", target)
        conflicts = self.git.begin_merge(commit)
        assert [found.key for found in clone.diff(update=is_update) if found.conflict] == conflicts
        merge = clone.update_from_source if is_update else clone.merge
        if conflicts:
            with pytest.raises(ratoon.MergeConflict):
                merge()
        choices = {key: self.random.choice(["ours", "theirs"]) for key in conflicts}
        merge(resolve=choices)
        for key, side in choices.items():
            self.git.take(key, side)
        self.git.commit()
        self.moments[name] = []
        self.conflicts += len(conflicts)
        self.merges += 1
        return target

    def step(self):
        draw = self.random.random()
        if not self.sources or (draw < 0.08 and len(self.sources) < CLONES_MAX):
            changed = self.clone()
        else:
            changed = self.merge(is_update=draw < 0.2) if draw < 0.35 else self.write()
        assert dict(self.collections[changed].items()) == self.git.content()


@pytest.mark.parametrize("seed", range(HISTORIES))
def test_merges_and_updates_have_the_content_and_the_conflicts_of_git(db, tmp_path, seed):
    history = History(db, tmp_path, seed)
    for _ in range(STEPS):
        history.step()
    print(f"merges: {history.merges}, conflicts: {history.conflicts}")
    assert history.merges > 0
