//! Power losses and directory entries.

use std::fs;
use std::os::unix::fs::MetadataExt;

use super::{Mounted, SEEDS, mount, sync, write_at, write_synced};

/// Runs `change` and a power loss for each seed, and returns how often `outcome` was true.
fn count(mounted: &Mounted, change: impl Fn(), outcome: impl Fn() -> bool) -> u64 {
    let mut successes = 0;
    for seed in 0..SEEDS {
        change();
        mounted.power.lose_power(seed).unwrap();
        successes += u64::from(outcome());
    }
    successes
}

fn is_sometimes(count: u64) -> bool {
    0 < count && count < SEEDS
}

#[test]
fn a_new_file_may_be_lost_until_its_directory_is_synced() {
    let mounted = mount();
    let remove = || {
        if mounted.has("new") {
            fs::remove_file(mounted.path("new")).unwrap();
            mounted.sync_root();
        }
    };
    let create = || {
        remove();
        write_synced(&mounted.path("new"), b"synced bytes");
    };
    let there = || {
        if mounted.has("new") {
            assert_eq!(mounted.read("new"), b"synced bytes");
        }
        mounted.has("new")
    };
    assert!(is_sometimes(count(&mounted, create, there)));
    let create_synced = || {
        create();
        mounted.sync_root();
    };
    assert_eq!(count(&mounted, create_synced, there), SEEDS);
}

#[test]
fn a_replaced_file_has_either_the_old_or_the_new_content() {
    let mounted = mount();
    let replace = |content: &[u8]| {
        write_synced(&mounted.path("file.tmp"), content);
        fs::rename(mounted.path("file.tmp"), mounted.path("file")).unwrap();
    };
    let is_new = || {
        let content = mounted.read("file");
        assert!(content == b"old" || content == b"new content", "{content:?}");
        content == b"new content"
    };
    let change = || {
        mounted.write_durably("file", b"old");
        replace(b"new content");
    };
    assert!(is_sometimes(count(&mounted, change, is_new)));
    let change_synced = || {
        change();
        mounted.sync_root();
    };
    assert_eq!(count(&mounted, change_synced, is_new), SEEDS);
}

#[test]
fn a_rename_to_another_directory_is_atomic() {
    let mounted = mount();
    fs::create_dir(mounted.path("from")).unwrap();
    fs::create_dir(mounted.path("to")).unwrap();
    mounted.sync_root();
    let change = || {
        if mounted.has("to/file") {
            fs::remove_file(mounted.path("to/file")).unwrap();
            sync(&mounted.path("to"));
        }
        write_synced(&mounted.path("from/file"), b"bytes");
        sync(&mounted.path("from"));
        fs::rename(mounted.path("from/file"), mounted.path("to/file")).unwrap();
    };
    let is_moved = || {
        assert_ne!(mounted.has("from/file"), mounted.has("to/file"));
        mounted.has("to/file")
    };
    assert!(is_sometimes(count(&mounted, change, is_moved)));
    for directory in ["from", "to"] {
        let change_synced = || {
            change();
            sync(&mounted.path(directory));
        };
        assert_eq!(count(&mounted, change_synced, is_moved), SEEDS, "{directory}");
    }
}

#[test]
fn a_deleted_file_may_return_until_its_directory_is_synced() {
    let mounted = mount();
    let change = || {
        mounted.write_durably("file", b"durable");
        fs::remove_file(mounted.path("file")).unwrap();
        assert!(!mounted.has("file"));
    };
    let is_back = || {
        let is_back = mounted.has("file");
        assert!(!is_back || mounted.read("file") == b"durable");
        is_back
    };
    assert!(is_sometimes(count(&mounted, change, is_back)));
    let change_synced = || {
        change();
        mounted.sync_root();
    };
    assert_eq!(count(&mounted, change_synced, is_back), 0);
}

#[test]
fn lost_directory_changes_are_counted() {
    let mounted = mount();
    let mut lost = 0;
    let mut returned = 0;
    for seed in 0..SEEDS {
        mounted.write_durably("old", b"old");
        fs::remove_file(mounted.path("old")).unwrap();
        fs::write(mounted.path("new"), b"new").unwrap();
        let losses = mounted.power.lose_power(seed).unwrap();
        assert_eq!(losses.files_returned, u64::from(mounted.has("old")), "seed {seed}");
        assert_eq!(losses.files_lost, u64::from(!mounted.has("new")), "seed {seed}");
        assert_eq!(losses.entries_lost, losses.files_returned + losses.files_lost, "seed {seed}");
        // Changes of one directory survive in order. So if the new file exists, the deletion has
        // survived, too.
        assert!(!mounted.has("new") || !mounted.has("old"), "seed {seed}");
        lost += losses.files_lost;
        returned += losses.files_returned;
        if mounted.has("new") {
            fs::remove_file(mounted.path("new")).unwrap();
        }
    }
    assert!(lost > returned && returned > 0, "{lost} {returned}");
}

#[test]
fn hard_links_share_their_content_and_survive_with_their_entries() {
    let mounted = mount();
    mounted.write_durably("one", b"shared bytes");
    fs::create_dir(mounted.path("copy")).unwrap();
    fs::hard_link(mounted.path("one"), mounted.path("copy/other")).unwrap();
    assert_eq!(fs::metadata(mounted.path("one")).unwrap().nlink(), 2);
    sync(&mounted.path("copy"));
    mounted.sync_root();
    write_at(&mounted.path("copy/other"), 0, b"SHARED");
    assert_eq!(mounted.read("one"), b"SHARED bytes");
    sync(&mounted.path("one"));
    fs::remove_file(mounted.path("one")).unwrap();
    mounted.sync_root();
    for seed in 0..SEEDS {
        mounted.power.lose_power(seed).unwrap();
        assert!(!mounted.has("one"));
        assert_eq!(mounted.read("copy/other"), b"SHARED bytes");
        assert_eq!(fs::metadata(mounted.path("copy/other")).unwrap().nlink(), 1);
    }
}

#[test]
fn a_directory_without_a_durable_entry_is_lost_with_its_files() {
    let mounted = mount();
    let change = || {
        if mounted.has("directory") {
            fs::remove_dir_all(mounted.path("directory")).unwrap();
            mounted.sync_root();
        }
        fs::create_dir(mounted.path("directory")).unwrap();
        write_synced(&mounted.path("directory/file"), b"bytes");
        sync(&mounted.path("directory"));
    };
    let exists = || {
        assert_eq!(mounted.has("directory"), mounted.has("directory/file"));
        mounted.has("directory")
    };
    assert!(is_sometimes(count(&mounted, change, exists)));
}

#[test]
fn a_file_moved_out_of_a_removed_directory_is_never_lost() {
    let mounted = mount();
    fs::create_dir(mounted.path("safe")).unwrap();
    mounted.sync_root();
    for seed in 0..SEEDS {
        if mounted.has("safe/file") {
            fs::remove_file(mounted.path("safe/file")).unwrap();
            sync(&mounted.path("safe"));
        }
        fs::create_dir_all(mounted.path("old")).unwrap();
        write_synced(&mounted.path("old/file"), b"bytes");
        sync(&mounted.path("old"));
        mounted.sync_root();
        fs::rename(mounted.path("old/file"), mounted.path("safe/file")).unwrap();
        fs::remove_dir(mounted.path("old")).unwrap();
        if seed % 2 == 0 {
            mounted.sync_root();
        }
        mounted.power.lose_power(seed).unwrap();
        assert_ne!(mounted.has("old/file"), mounted.has("safe/file"), "seed {seed}");
        assert!(seed % 2 == 1 || mounted.has("safe/file"), "seed {seed}");
    }
}

#[test]
fn directory_operations_return_the_usual_errors() {
    let mounted = mount();
    fs::create_dir(mounted.path("directory")).unwrap();
    fs::write(mounted.path("file"), b"bytes").unwrap();
    let kind = |result: std::io::Result<()>| result.unwrap_err().kind();
    use std::io::ErrorKind::{
        AlreadyExists, DirectoryNotEmpty, InvalidInput, IsADirectory, NotADirectory, NotFound,
    };
    assert_eq!(kind(fs::create_dir(mounted.path("file"))), AlreadyExists);
    assert_eq!(kind(fs::rename(mounted.path("file"), mounted.path("directory"))), IsADirectory);
    assert_eq!(kind(fs::rename(mounted.path("directory"), mounted.path("file"))), NotADirectory);
    assert_eq!(kind(fs::rename(mounted.path("none"), mounted.path("file"))), NotFound);
    assert_eq!(kind(fs::hard_link(mounted.path("file"), mounted.path("file"))), AlreadyExists);
    let inside = mounted.path("directory/inside");
    assert_eq!(kind(fs::rename(mounted.path("directory"), &inside)), InvalidInput);
    fs::rename(mounted.path("file"), &inside).unwrap();
    assert_eq!(kind(fs::remove_dir(mounted.path("directory"))), DirectoryNotEmpty);
    let names: Vec<_> = fs::read_dir(mounted.path("directory"))
        .unwrap()
        .map(|entry| entry.unwrap().file_name())
        .collect();
    assert_eq!(names, ["inside"]);
    fs::remove_dir_all(mounted.path("directory")).unwrap();
    assert!(!mounted.has("directory"));
}
