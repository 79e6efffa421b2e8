//! Measures `ratoon-snapshot` alone, between two processes on loopback. See docs/benchmarks.md.
//!
//! usage: library [--megabytes N] [--files N]    the rate by TCP and by QUIC, beside a plain copy
//!        library deltas [--megabytes N]         the bytes for a changed file, beside rsync

#![allow(clippy::print_stdout)]

mod deltas;

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use data_encoding::HEXLOWER;
use ratoon_snapshot::testing::quic::SelfSigned;
use ratoon_snapshot::testing::tcp::TcpProxy;
use ratoon_snapshot::transport::{byte_stream, quic};
use ratoon_snapshot::{Config, Offer, SnapshotInfo, Transfers};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let number = |flag: &str, default: u64| match arguments.iter().position(|word| *word == flag) {
        Some(position) => arguments.get(position + 1).unwrap_or(&"").parse(),
        None => Ok(default),
    };
    match arguments[..] {
        [role @ ("source" | "receiver"), transport, root] => {
            run_node(role, transport, Path::new(root))
        }
        ["deltas", ..] => {
            deltas::measure(tempfile::tempdir()?.path(), number("--megabytes", 1_000)? * 1_000_000)
        }
        _ => measure(number("--megabytes", 10_000)? * 1_000_000, number("--files", 100)?),
    }
}

fn measure(bytes: u64, files: u64) -> Result<()> {
    let root = tempfile::tempdir()?;
    let root = root.path();
    for file in 0..files {
        let directory = root.join(format!("state/{}", file / 1_000));
        fs::create_dir_all(&directory)?;
        deltas::write_noise(&directory.join(file.to_string()), file, bytes / files)?;
    }
    let SelfSigned { certificate, key } = SelfSigned::generate()?;
    fs::write(root.join("certificate"), certificate)?;
    fs::write(root.join("key"), key)?;
    rustix::fs::sync();

    println!("{} MB in {files} files", bytes / 1_000_000);
    let plain_seconds = copy_over_tcp(root)?;
    println!("plain copy: {:.0} MB/s", bytes as f64 / 1e6 / plain_seconds);
    for transport in ["tcp", "quic"] {
        let Pulled { seconds, source_mib, receiver_mib, .. } = pull(transport, root)?;
        println!(
            "{transport}: {:.0} MB/s, {seconds:.1} s, {:.2} of the plain copy; \
             at most {source_mib} MiB at the source, {receiver_mib} MiB at the receiver",
            bytes as f64 / 1e6 / seconds,
            plain_seconds / seconds,
        );
    }
    Ok(())
}

struct Pulled {
    seconds: f64,
    /// In both directions; 0 unless the transport is `counted`, which is TCP through a proxy.
    wire_bytes: u64,
    source_mib: u64,
    receiver_mib: u64,
}

/// Pulls a snapshot of `root/state` to a node whose live state is `root/live`.
fn pull(transport: &str, root: &Path) -> Result<Pulled> {
    let node = |role| {
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args([role, transport])
            .arg(root)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
    };
    let mut source = node("source")?;
    let mut said = BufReader::new(source.stdout.take().ok_or("no pipe")?).lines();
    let mut next_line = || -> Result<String> { Ok(said.next().ok_or("the source has failed")??) };
    fs::write(root.join("offer"), next_line()?)?;
    rustix::fs::sync();

    let received = String::from_utf8(node("receiver")?.wait_with_output()?.stdout)?;
    let (seconds, receiver_mib) =
        received.trim().split_once('\n').ok_or("the receiver has failed")?;
    source.wait()?;
    fs::remove_dir_all(root.join("receiver"))?;
    fs::remove_dir_all(root.join("source"))?;
    Ok(Pulled {
        seconds: seconds.parse()?,
        wire_bytes: next_line()?.parse()?,
        source_mib: next_line()?.parse()?,
        receiver_mib: receiver_mib.parse()?,
    })
}

/// Neither verified nor resumable, and into one file, but durable. Returns the seconds.
fn copy_over_tcp(root: &Path) -> Result<f64> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let mut stream = TcpStream::connect(listener.local_addr()?)?;
    let state = root.join("state");
    let began = Instant::now();
    let sending = std::thread::spawn(move || {
        for name in ratoon_snapshot_io::store::list_files(&state)? {
            io::copy(&mut File::open(state.join(name))?, &mut stream)?;
        }
        io::Result::Ok(())
    });
    let mut copy = File::create(root.join("copy"))?;
    io::copy(&mut listener.accept()?.0, &mut copy)?;
    copy.sync_all()?;
    let seconds = began.elapsed().as_secs_f64();
    sending.join().map_err(|_| "the sender has panicked")??;
    fs::remove_file(root.join("copy"))?;
    rustix::fs::sync();
    Ok(seconds)
}

#[tokio::main]
async fn run_node(role: &str, transport: &str, root: &Path) -> Result<()> {
    let config = |address: String| {
        let mut config =
            Config::new(if role == "source" { 1 } else { 2 }, address, root.join(role));
        // Nothing changes the files during a pull, so the source need not copy them.
        let is_source = role == "source";
        config.is_immutable = Arc::new(move |_| is_source);
        config.reuse_from = Some(root.join("live"));
        config
    };

    let mut proxy = None;
    let transfers = if transport == "quic" {
        let certificate = fs::read(root.join("certificate"))?;
        let key = fs::read(root.join("key"))?;
        let (endpoint, connector) = SelfSigned { certificate, key }.endpoint()?;
        let transfers =
            Transfers::start(config(endpoint.local_addr()?.to_string()), connector).await?;
        tokio::spawn(quic::serve(endpoint, transfers.clone()));
        transfers
    } else {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        let mut address = listener.local_addr()?.to_string();
        if transport == "counted" {
            address = proxy.insert(TcpProxy::open(&[address], Duration::ZERO).await?).endpoints[0]
                .clone();
        }
        let transfers = Transfers::start(config(address), byte_stream::tcp()).await?;
        tokio::spawn(byte_stream::serve_tcp(listener, transfers.clone()));
        transfers
    };

    if role == "source" {
        let snapshot = transfers.save_directory(SnapshotInfo::default(), root.join("state"))?;
        println!("{}", HEXLOWER.encode(&transfers.offer(&snapshot, 2)?.encode()));
        // The parent closes it when the receiver is done.
        io::stdin().read_to_end(&mut Vec::new())?;
        println!("{}", proxy.map_or(0, |proxy| proxy.bytes()));
    } else {
        let offer = Offer::decode(&HEXLOWER.decode(&fs::read(root.join("offer"))?)?)?;
        let began = Instant::now();
        transfers.pull(offer).await?;
        println!("{}", began.elapsed().as_secs_f64());
    }
    println!("{}", peak_memory_mib()?);
    Ok(())
}

fn peak_memory_mib() -> Result<u64> {
    let status = fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).ok_or("no VmHWM")?;
    Ok(line.trim_end_matches("kB").trim().parse::<u64>()? / 1024)
}
