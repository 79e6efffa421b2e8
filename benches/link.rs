//! The emulator of IP packets as a program, for the benchmarks in Python.
//!
//! It creates the devices `near` and `far`. Each line on stdin sets both directions of the link
//! between them, and is answered with the number of packets that were lost at random so far.
#![allow(clippy::print_stdout)]

#[path = "support/ip_link.rs"]
mod ip_link;

use ratoon_harness::proxy::Link;

#[derive(serde::Deserialize)]
struct Shape {
    /// 0 means no limit.
    mbit_per_second: f64,
    round_trip_ms: u64,
    loss: f64,
    is_cut: bool,
}

fn main() -> anyhow::Result<()> {
    let link = ip_link::IpLink::create()?;
    for line in std::io::stdin().lines() {
        let Shape { mbit_per_second, round_trip_ms, loss, is_cut } = serde_json::from_str(&line?)?;
        let mut directions = link.directions();
        for direction in &mut *directions {
            direction.link =
                Link { loss, cut: is_cut, ..Link::new(mbit_per_second, round_trip_ms) };
        }
        println!("{}", directions[0].lost_packets + directions[1].lost_packets);
    }
    Ok(())
}
