"""The kinds of files in a data directory, and the ways to corrupt them."""

from pathlib import Path

# A pattern stands for its largest file. Of the Raft log, these are the first segment and one of the others.
KINDS = {
    "wal": ["raft/?????????[!1]-*.log"],
    "log_segment": ["raft/?????????1-*.log"],
    "witness": ["raft/WITNESS"],
    "outer_witness": ["raft.witness"],
    "state_table": ["state/[0-9]*/*.sst"],
    "state_values": ["state/[0-9]*/*.blob"],
    "state_manifest": ["state/[0-9]*/MANIFEST-*"],
    "state_current": ["state/[0-9]*/CURRENT"],
    "generation": ["state/CURRENT"],
    "identity": ["identity/node.key.pem", "identity/node.pem"],
    "pack": ["packs/*/*"],
    "snapshot": ["snapshots/*/manifest", "snapshots/*/parts/*", "snapshots/digests"],
    "settings": ["ratoon.toml"],
    "notes": [
        *["SEEDS", "EVENTS*", "LINEAGE*", "LEVEL", "LOCK", "CLEAN", "RESERVE", "state/[0-9]*/*.log"],
        *[f"state/[0-9]*/{name}" for name in ("OPTIONS-*", "IDENTITY", "LOCK", "LOG*")],
    ],
}
CORRUPTIONS = ["deleted", "truncated", "zeroed", "flipped", "older"]


def matching(data: Path, pattern: str) -> list[Path]:
    """The largest one is last."""
    return sorted((path for path in data.glob(pattern) if path.is_file()), key=lambda path: (path.stat().st_size, path))


def without_kind(data: Path) -> set[Path]:
    known = {path for patterns in KINDS.values() for pattern in patterns for path in data.glob(pattern)}
    return set(matching(data, "**/*")) - known


def corrupt(data: Path, kind: str, how: str, older_copies: list[Path]) -> None:
    """`older_copies` are those of the directory, the newest first."""
    targets = [(pattern, path) for pattern in KINDS[kind] for path in matching(data, pattern)[-1:]]
    assert targets, f"{data} has no {kind}"
    for pattern, path in targets:
        content = bytearray(path.read_bytes())
        middle = len(content) // 2
        if how == "deleted":
            path.unlink()
        elif how == "truncated":
            path.write_bytes(content[:middle])
        elif how == "zeroed":
            path.write_bytes(bytes(len(content)))
        elif how == "flipped" and content:
            with path.open("r+b") as file:
                file.seek(middle)
                file.write(bytes([content[middle] ^ 4]))
        elif how == "older":
            # A file that never changes gets the content of an older one of its kind.
            older = (old.read_bytes() for copy in older_copies for old in reversed(matching(copy, pattern)))
            path.unlink()
            path.write_bytes(next((old for old in older if old != content), content))
