//! The network links that the benchmark emulates, and what crosses each of them by default.

use std::time::Duration;

use ratoon_harness::proxy::{Bottleneck, Link};

use crate::Transfer::{self, Bbr, CatchUp, Cubic, Fetch, Log, Packs, Shared, Snapshot};

/// A link whose bandwidth drops keeps this fraction of it.
const DROP_DIVISOR: u64 = 10;

#[derive(Clone)]
pub struct BadLink {
    /// For `--links`.
    pub name: &'static str,
    pub about: &'static str,
    /// The direction in which the payload flows.
    pub forward: Link,
    pub back: Link,
    /// The bandwidth drops after half of the time of a transfer.
    pub rate_drops: bool,
    pub transfers: &'static [Transfer],
}

/// What a link can carry during one transfer.
#[derive(Clone, Copy)]
pub struct Capacity {
    bytes_per_second: u64,
    /// The bandwidth drops once this many bytes have been sent.
    drop_after_bytes: u64,
}

pub fn all() -> Vec<BadLink> {
    const EVERYTHING: &[Transfer] = &[Snapshot, Packs, Log, CatchUp, Fetch, Bbr, Cubic];
    let ms = Duration::from_millis;
    let link = |name, about, both: Link| BadLink {
        name,
        about,
        forward: both.clone(),
        back: both,
        rate_drops: false,
        transfers: &[Snapshot, Bbr, Cubic],
    };
    let usual = || Link::new(100.0, 50);
    let lossy = |name, about, loss| BadLink {
        transfers: EVERYTHING,
        ..link(name, about, Link { loss, ..usual() })
    };
    vec![
        BadLink {
            transfers: &[Snapshot, Packs, Log, CatchUp, Fetch, Bbr, Cubic, Shared],
            ..lossy("clean", "100 Mbit/s, 50 ms", 0.0)
        },
        lossy("loss-1", "1 % loss", 0.01),
        lossy("loss-2", "2 % loss", 0.02),
        lossy("loss-5", "5 % loss", 0.05),
        lossy("loss-10", "10 % loss", 0.10),
        link("satellite", "10 Mbit/s, 600 ms, 1 %", Link { loss: 0.01, ..Link::new(10.0, 600) }),
        link("narrow", "2 Mbit/s, 200 ms, 5 %", Link { loss: 0.05, ..Link::new(2.0, 200) }),
        link("long", "400 Mbit/s, 100 ms", Link::new(400.0, 100)),
        link("gigabit", "1 Gbit/s, 10 ms, 0.1 %", Link { loss: 0.001, ..Link::new(1_000.0, 10) }),
        link(
            "shallow",
            "a queue of 5 ms",
            Link { bottleneck: Bottleneck::Queue(ms(5)), ..usual() },
        ),
        link("policer", "a policer", Link { bottleneck: Bottleneck::Policer(ms(100)), ..usual() }),
        BadLink { rate_drops: true, ..link("drop", "the rate drops to a tenth", usual()) },
        link("bursts", "2 % in bursts of 10", Link { loss: 0.02, loss_burst: 10.0, ..usual() }),
        link("jitter", "10 ms of jitter", Link { jitter: ms(10), ..usual() }),
        BadLink {
            back: Link::new(5.0, 50),
            ..link("asymmetric", "a return path of 5 Mbit/s", usual())
        },
    ]
}

impl BadLink {
    /// `seconds`: how long a transfer at full bandwidth takes.
    pub fn capacity(&self, seconds: f64) -> Capacity {
        let bytes_per_second = self.forward.bytes_per_second;
        let drop_after_bytes = match self.rate_drops {
            true => (bytes_per_second as f64 * seconds / 2.0) as u64,
            false => u64::MAX,
        };
        Capacity { bytes_per_second, drop_after_bytes }
    }

    /// The bytes sent for each byte of payload, without those that only make up for random loss.
    pub fn cost(&self, sent_bytes: u64, payload_bytes: u64) -> f64 {
        sent_bytes as f64 * (1.0 - self.forward.loss) / payload_bytes as f64
    }
}

impl Capacity {
    /// After how many bytes the bandwidth drops, and to what.
    pub fn next_rate(&self) -> (u64, u64) {
        (self.drop_after_bytes, self.bytes_per_second / DROP_DIVISOR)
    }

    /// The most that the link carries in this time.
    pub fn bytes_in(&self, seconds: f64) -> u64 {
        let at_full_rate = (self.bytes_per_second as f64 * seconds) as u64;
        let before_drop = at_full_rate.min(self.drop_after_bytes);
        before_drop + (at_full_rate - before_drop) / DROP_DIVISOR
    }
}
