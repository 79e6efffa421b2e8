//! Two machines with an emulated link between them. *Near* is the network namespace of this
//! process, *far* is a second one.

use std::io;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::ip_link::{Direction, IpLink};
use crate::links::{BadLink, Capacity};
use crate::support::Failed;

/// The two ends of the link.
pub const NEAR: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
pub const FAR: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 2);
/// The far machine on a second, perfect link, over which the benchmark watches it.
pub const FAR_CONTROL: Ipv4Addr = Ipv4Addr::new(10, 78, 0, 2);
const NEAR_CONTROL: Ipv4Addr = Ipv4Addr::new(10, 78, 0, 1);
/// A directory in memory. It stands for the far machine's own disk.
pub const FAR_DISK: &str = "/run";

/// Set in the process that runs inside the namespaces.
const IS_ISOLATED: &str = "RATOON_BENCH_IS_ISOLATED";

pub struct Network(IpLink);

/// Runs this program again in namespaces of its own, which go away together with all its processes.
/// Returns only in there. Needs root, or permission to create user namespaces.
pub fn isolate() -> Result<(), Failed> {
    if std::env::var_os(IS_ISOLATED).is_some() {
        return Ok(());
    }
    let mut unshare = Command::new("unshare");
    if !rustix::process::geteuid().is_root() {
        unshare.arg("--map-root-user");
    }
    let error = unshare
        .args(["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "--"])
        .arg(std::env::current_exe()?)
        .args(std::env::args_os().skip(1))
        .env(IS_ISOLATED, "yes")
        .env("PATH", std::env::var("PATH").unwrap_or_default() + ":/usr/sbin")
        .exec();
    Err(format!("run unshare: {error}").into())
}

/// Writes a script into `directory` that runs `program` on the far machine, and returns its path.
///
/// The program gets only idle CPU time. On a real network it would have its own cores, and could
/// not delay the near nodes or their clients.
pub fn far_program(program: &Path, directory: &Path) -> io::Result<PathBuf> {
    let script = directory.join("on-far");
    let program = program.canonicalize()?;
    let command = format!("ip netns exec far chrt --idle 0 '{}'", program.display());
    let text = format!("#!/bin/sh\nexec {command} \"$@\"\n");
    std::fs::write(&script, text)?;
    std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o700))?;
    Ok(script)
}

impl Network {
    /// Creates the far machine and a perfect link to it. Call it once, after `isolate`.
    pub fn create() -> Result<Network, Failed> {
        let link = IpLink::create()?;
        let script = format!(
            "mount -t tmpfs none {FAR_DISK}
             ip netns add far
             ip link set far netns far
             ip link add control type veth peer name control netns far
             ip address add {NEAR}/24 dev near
             ip address add {NEAR_CONTROL}/24 dev control
             ip -n far address add {FAR}/24 dev far
             ip -n far address add {FAR_CONTROL}/24 dev control
             for device in lo control near; do ip link set $device up txqueuelen 10000; done
             for device in lo control far; do ip -n far link set $device up txqueuelen 10000; done"
        );
        if !Command::new("sh").args(["-ec", &script]).status()?.success() {
            return Err("cannot create the network; the benchmark needs `ip` of iproute2".into());
        }
        Ok(Network(link))
    }

    /// Replaces the link, and counts its bytes from zero.
    pub fn set(&self, link: &BadLink, capacity: Capacity) {
        let mut directions = [&link.forward, &link.back].map(|link| Direction::new(link.clone()));
        directions[0].next_rate = Some(capacity.next_rate());
        *self.0.directions() = directions;
    }

    /// Bytes that near has sent to far, including all headers.
    pub fn sent_bytes(&self) -> u64 {
        self.0.directions()[0].sent_bytes
    }
}
