//! What a changed file costs a receiver that has the old one, beside rsync.

use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Write};
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use rusqlite::Connection;

use super::{Pulled, Result, pull};

const VALUE_BYTES: u64 = 1_000;
const RATE_RUNS: usize = 5;

/// `root/live/file` is the receiver's file, and `root/state/file` the source's.
pub fn measure(root: &Path, bytes: u64) -> Result<()> {
    let [old, new] = ["live", "state"].map(|directory| root.join(directory).join("file"));
    ["live", "state"].iter().try_for_each(|directory| fs::create_dir_all(root.join(directory)))?;
    println!(
        "| change | file, MB | ratoon, MB | rsync, MB | target, MB | ratoon, s | rsync, s | memory, MiB |"
    );
    println!("|---|---:|---:|---:|---:|---:|---:|---:|");

    let rows = bytes / 1_024;
    create_database(&old, rows)?;
    let update = |filter: &str| {
        format!("UPDATE records SET value = randomblob({VALUE_BYTES}) WHERE {filter}")
    };
    let adjacent = format!("key BETWEEN {} AND {}", rows / 2, rows / 2 + rows / 100);
    for (name, statements) in [
        ("SQLite, one row", update(&format!("key = {}", rows / 2))),
        ("SQLite, 1 % adjacent", update(&adjacent)),
        ("SQLite, 1 % scattered", update("key % 100 = 0")),
        (
            "SQLite, 1 % deleted, then `VACUUM`",
            format!("DELETE FROM records WHERE {adjacent}; VACUUM"),
        ),
        ("SQLite, 1 % scattered, then `VACUUM`", format!("{}; VACUUM", update("key % 100 = 0"))),
    ] {
        fs::copy(&old, &new)?;
        Connection::open(&new)?
            .execute_batch(&format!("PRAGMA journal_mode = OFF; {statements}"))?;
        compare(name, root)?;
    }

    write_json(&old, "", bytes)?;
    write_json(&new, "{\"id\":\"new\"},", bytes)?;
    compare("JSON, an insertion at its start", root)?;

    write_noise(&old, 1, bytes)?;
    write_noise(&new, 2, bytes)?;
    compare("an unrelated file", root)?;
    compare_rates(root)
}

fn compare(name: &str, root: &Path) -> Result<()> {
    let bytes = root.join("state/file").metadata()?.len();
    let Pulled { seconds, wire_bytes, source_mib, receiver_mib } = pull("counted", root)?;
    let (rsync_bytes, rsync_seconds) = rsync(root)?;
    let target = rsync_bytes * 11 / 10 + bytes / 1_000;

    let [bytes, wire_bytes, rsync_bytes, target] =
        [bytes, wire_bytes, rsync_bytes, target].map(|bytes| bytes as f64 / 1e6);
    let memory = source_mib.max(receiver_mib);
    println!(
        "| {name} | {bytes:.0} | {wire_bytes:.2} | {rsync_bytes:.2} | {target:.2} | {seconds:.1} \
         | {rsync_seconds:.1} | {memory} |"
    );
    Ok(())
}

/// What a search in vain costs: the median pull with an unrelated file, and without any file, in turns.
fn compare_rates(root: &Path) -> Result<()> {
    let (live, hidden) = (root.join("live"), root.join("hidden"));
    let (mut with, mut without) = (Vec::new(), Vec::new());
    for _ in 0..RATE_RUNS {
        with.push(pull("tcp", root)?.seconds);
        fs::rename(&live, &hidden)?;
        without.push(pull("tcp", root)?.seconds);
        fs::rename(&hidden, &live)?;
    }

    let [with, without] = [with, without].map(|mut seconds| {
        seconds.sort_by(f64::total_cmp);
        seconds[RATE_RUNS / 2]
    });
    println!(
        "\nwith an unrelated file {with:.2} s, without one {without:.2} s: {:.2} of the rate",
        without / with
    );
    Ok(())
}

/// Updates a copy of the old file. Returns the bytes in both directions, and the seconds.
fn rsync(root: &Path) -> Result<(u64, f64)> {
    let copy = root.join("rsynced");
    fs::copy(root.join("live/file"), &copy)?;
    let began = Instant::now();
    let mut command = Command::new("rsync");
    command.args([
        "--no-whole-file",
        "--ignore-times",
        "--fsync",
        "--stats",
        "--no-human-readable",
    ]);
    let report =
        String::from_utf8(command.arg(root.join("state/file")).arg(&copy).output()?.stdout)?;
    let seconds = began.elapsed().as_secs_f64();
    fs::remove_file(copy)?;

    let total = |label: &str| -> Result<u64> {
        Ok(report
            .lines()
            .find_map(|line| line.strip_prefix(label))
            .ok_or("rsync has failed")?
            .parse()?)
    };
    Ok((total("Total bytes sent: ")? + total("Total bytes received: ")?, seconds))
}

fn create_database(path: &Path, rows: u64) -> Result<()> {
    Ok(Connection::open(path)?.execute_batch(&format!(
        "PRAGMA journal_mode = OFF;
         CREATE TABLE records (key INTEGER PRIMARY KEY, value BLOB);
         WITH RECURSIVE keys (key) AS (SELECT 1 UNION ALL SELECT key + 1 FROM keys WHERE key < {rows})
         INSERT INTO records SELECT key, randomblob({VALUE_BYTES}) FROM keys"
    ))?)
}

fn write_json(path: &Path, first: &str, bytes: u64) -> Result<()> {
    let mut file = BufWriter::new(File::create(path)?);
    write!(file, "[{first}")?;
    for id in 0..bytes / 100 {
        writeln!(file, "{{\"id\":{id:14},\"token\":\"{}\"}},", blake3::hash(&id.to_be_bytes()))?;
    }
    writeln!(file, "null]")?;
    Ok(file.flush()?)
}

pub fn write_noise(path: &Path, seed: u64, bytes: u64) -> Result<()> {
    let mut noise = blake3::Hasher::new().update(&seed.to_be_bytes()).finalize_xof().take(bytes);
    let mut file = BufWriter::with_capacity(1 << 20, File::create(path)?);
    io::copy(&mut noise, &mut file)?;
    Ok(file.flush()?)
}
