//! RocksDB writes without a sync survive a kill, but not a power loss. Without this test, the
//! others could pass on a disk that loses nothing.

use std::path::Path;

use rocksdb::{DB, WriteOptions};

use super::{child, mount};

#[test]
fn unsynced_writes_survive_a_kill_but_not_a_power_loss() {
    if let Some(directory) = child::directory() {
        return write_until_killed(&directory);
    }
    let mounted = mount();
    let mut lost = 0;
    for seed in 0..8 {
        let directory = mounted.path(&format!("database-{seed}"));
        drop(DB::open_default(&directory).unwrap());
        mounted.sync_root();
        let test = "power::tests::unsynced::unsynced_writes_survive_a_kill_but_not_a_power_loss";
        let written = child::kill_after(test, &directory, 200)["written"];
        assert!(count(&directory) >= written, "the kill lost a write");

        let written = child::kill_after(test, &directory, 200)["written"];
        mounted.power.lose_power(seed).unwrap();
        lost += u64::from(count(&directory) < written);
    }
    println!("writes were lost with {lost} of 8 seeds");
    assert!(lost > 0);
}

/// The test in its child process.
fn write_until_killed(directory: &Path) {
    let database = DB::open_default(directory).unwrap();
    let mut options = WriteOptions::default();
    options.set_sync(false);
    for index in count_in(&database).. {
        database.put_opt(index.to_be_bytes(), [7u8; 500], &options).unwrap();
        println!("written {}", index + 1);
    }
}

fn count(directory: &Path) -> u64 {
    count_in(&DB::open_default(directory).unwrap())
}

fn count_in(database: &DB) -> u64 {
    (0u64..).find(|index| database.get(index.to_be_bytes()).unwrap().is_none()).unwrap()
}
