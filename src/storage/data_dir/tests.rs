use super::*;

#[test]
fn a_directory_at_an_unsupported_level_is_refused_before_anything_is_changed() {
    let root = tempfile::tempdir().unwrap();
    let data = DataDir::open(root.path()).unwrap();
    data.raise_feature_level(Release::THIS.levels.highest + 1).unwrap();
    data.raise_feature_level(Release::THIS.levels.lowest).unwrap();
    fs::remove_dir(data.incoming()).unwrap();
    drop(data);
    assert!(matches!(DataDir::open(root.path()), Err(StorageError::Unsupported(_))));
    assert!(!root.path().join("incoming").exists());
}

#[test]
fn a_corrupt_note_of_the_level_does_not_prevent_a_start() {
    let root = tempfile::tempdir().unwrap();
    fs::write(root.path().join("LEVEL"), "corrupt").unwrap();
    assert_eq!(DataDir::open(root.path()).unwrap().feature_level().unwrap(), None);
}

#[test]
fn two_threads_can_save_the_events_at_once() {
    let root = tempfile::tempdir().unwrap();
    let data = DataDir::open(root.path()).unwrap();
    let save_repeatedly = || (0..20).for_each(|_| data.save_events(Vec::new()).unwrap());
    std::thread::scope(|scope| {
        scope.spawn(save_repeatedly);
        save_repeatedly();
    });
}

#[test]
fn a_disk_that_can_hold_no_more_files_is_full() {
    let root = tempfile::tempdir().unwrap();
    let measured = statvfs(root.path()).unwrap();
    let disk = |f_files, f_favail| {
        usable_bytes(&StatVfs { f_bavail: 9, f_frsize: 2, f_files, f_favail, ..measured })
    };
    assert_eq!(disk(1 << 20, FREE_FILES_MIN), 18);
    assert_eq!(disk(1 << 20, FREE_FILES_MIN - 1), 0);
    assert_eq!(disk(0, 0), 18, "the file system has no limit");
}
