//! Emulates a link between two tun devices. Every IP packet passes a thread that delays or drops it,
//! so QUIC, the kernel's TCP and any other program see the same link. netem could do this, but not
//! every kernel has it.

// A tun device can only be created by an ioctl.
#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use ratoon_harness::proxy::{Emulator, Link, Verdict};

/// Packets are forwarded in batches, at this interval.
const STEP: Duration = Duration::from_micros(250);
const PACKET_BYTES_MAX: usize = 1500;

/// The devices `near` and `far`, and at first a perfect link between them. They exist until this
/// process exits.
pub struct IpLink(Arc<Mutex<[Direction; 2]>>);

pub struct Direction {
    pub link: Link,
    /// All that has entered the link, also what it then dropped.
    pub sent_bytes: u64,
    /// Only random losses, not those of a full queue or a cut.
    pub lost_packets: u64,
    /// The value of `sent_bytes` at which the bandwidth changes, and the new bandwidth.
    pub next_rate: Option<(u64, u64)>,
    emulator: Emulator,
    /// By the time of arrival, and by `sent_bytes`, which orders equal times.
    in_flight: BTreeMap<(Duration, u64), Vec<u8>>,
}

impl IpLink {
    pub fn create() -> io::Result<IpLink> {
        let devices = [open_tun("near")?, open_tun("far")?];
        let directions = Arc::new(Mutex::new([(); 2].map(|()| Direction::new(Link::default()))));
        let link = IpLink(directions.clone());
        std::thread::spawn(move || link.forward(&devices));
        Ok(IpLink(directions))
    }

    /// From near to far, and back.
    pub fn directions(&self) -> MutexGuard<'_, [Direction; 2]> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn forward(&self, [near, far]: &[File; 2]) {
        let began = Instant::now();
        loop {
            std::thread::sleep(STEP);
            let ends = [(near, far), (far, near)];
            for (direction, (from, to)) in self.directions().iter_mut().zip(ends) {
                direction.receive(from, began.elapsed());
                direction.deliver(to, began.elapsed());
            }
        }
    }
}

impl Direction {
    pub fn new(link: Link) -> Direction {
        Direction {
            link,
            sent_bytes: 0,
            lost_packets: 0,
            next_rate: None,
            emulator: Emulator::new(rand::random()),
            in_flight: BTreeMap::new(),
        }
    }

    fn receive(&mut self, mut from: &File, now: Duration) {
        let mut buffer = [0; PACKET_BYTES_MAX];
        while let Ok(bytes) = from.read(&mut buffer) {
            self.sent_bytes += bytes as u64;
            if let Some((_, rate)) = self.next_rate.take_if(|(at, _)| *at <= self.sent_bytes) {
                self.link.bytes_per_second = rate;
            }

            match self.emulator.decide(&self.link, now, bytes) {
                Verdict::Pass { due, .. } => {
                    self.in_flight.insert((due, self.sent_bytes), buffer[..bytes].to_vec());
                }
                Verdict::Lost => self.lost_packets += 1,
                Verdict::Cut | Verdict::Full => {}
            }
        }
    }

    fn deliver(&mut self, mut to: &File, now: Duration) {
        if self.link.cut {
            self.in_flight.clear();
        }
        while let Some(next) = self.in_flight.first_entry().filter(|next| next.key().0 <= now) {
            // A packet that the kernel refuses is lost, as on a real link.
            let _written = to.write(&next.remove());
        }
    }
}

/// Creates a network device whose IP packets are read from and written to the file.
fn open_tun(name: &str) -> io::Result<File> {
    let failed = |error| io::Error::other(format!("create a tun device: {error}"));
    let file =
        File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun");
    let file = file.map_err(failed)?;

    // SAFETY: `ifreq` is plain data, for which all zeros are valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (target, byte) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *target = byte as libc::c_char;
    }
    request.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI) as libc::c_short;

    // SAFETY: the file is open, and TUNSETIFF accesses only the `ifreq`, during the call.
    if unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) } != 0 {
        return Err(failed(io::Error::last_os_error()));
    }
    Ok(file)
}
