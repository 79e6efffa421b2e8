//! Large directories, large files, and unmounting.

use std::fs::{self, File};
use std::io::Write;
use std::time::Instant;

use super::{mount, pattern, sync};

#[test]
fn a_directory_with_many_entries_is_listed_completely() {
    let mounted = mount();
    for number in 0..2_000 {
        File::create(mounted.path(&format!("a name of some length {number:05}"))).unwrap();
    }
    assert_eq!(fs::read_dir(&mounted.mount_point).unwrap().count(), 2_000);
    mounted.sync_root();
    mounted.power.lose_power(0).unwrap();
    assert_eq!(fs::read_dir(&mounted.mount_point).unwrap().count(), 2_000);
}

#[test]
fn a_large_file_is_unchanged() {
    let mounted = mount();
    const BYTES: usize = 128 << 20;
    let chunk = pattern(8, 4 << 20);
    let start = Instant::now();
    let mut file = File::create(mounted.path("large")).unwrap();
    for _ in 0..BYTES / chunk.len() {
        file.write_all(&chunk).unwrap();
    }
    drop(file);
    let seconds = start.elapsed().as_secs_f64();
    println!("{:.0} MB/s written", BYTES as f64 / 1e6 / seconds);
    sync(&mounted.path("large"));
    mounted.sync_root();
    mounted.power.lose_power(0).unwrap();
    let start = Instant::now();
    let read = mounted.read("large");
    println!("{:.0} MB/s read", BYTES as f64 / 1e6 / start.elapsed().as_secs_f64());
    assert_eq!(read.len(), BYTES);
    assert!(read.chunks(chunk.len()).all(|part| part == chunk));
}

#[test]
fn unmounting_succeeds_although_a_file_is_open() {
    let mounted = mount();
    let mut file = File::create(mounted.path("file")).unwrap();
    let mount_point = mounted.mount_point.clone();
    drop(mounted.power);
    assert_eq!(fs::read_dir(mount_point).unwrap().count(), 0);
    // The file system is detached, but still serves the open file until the file is closed.
    file.write_all(b"bytes").unwrap();
}
