//! What the congestion controller guarantees, on real QUIC connections in virtual time. A share of
//! 0.96 is the most that a link permits, and a cost of 1.04 the least: the rest is headers.

use std::sync::Arc;
use std::time::Duration;

use quinn_proto::TransportConfig;
use quinn_proto::congestion::CubicConfig;
use ratoon_harness::proxy::{Bottleneck, Link};
use ratoon_model::limits::PULL_STREAMS_DEFAULT;

use super::simulation::{Network, Outcome};
use crate::Channel;

const SECONDS: f64 = 20.0;

fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

fn usual() -> Link {
    Link::new(100.0, 50)
}

/// A network with one pull.
fn pull_over(link: Link) -> Network {
    let mut network = Network::new(link, 1);
    add_pull(&mut network);
    network
}

fn add_pull(network: &mut Network) {
    network.add_flow(Channel::Bulk.far_transport(), PULL_STREAMS_DEFAULT);
}

fn add_cubic(network: &mut Network) {
    let mut transport = TransportConfig::default();
    transport.congestion_controller_factory(Arc::new(CubicConfig::default()));
    network.add_flow(transport, PULL_STREAMS_DEFAULT);
}

/// At least this share arrives, and little is sent beyond what random loss requires.
#[track_caller]
fn assert_efficient(outcome: Outcome, link: &Link, share_min: f64) {
    let cost = outcome.cost * (1.0 - link.loss);
    assert!(outcome.share >= share_min && cost <= 1.2, "{outcome:?} on {link:?}");
}

#[track_caller]
fn assert_pull(link: Link, share_min: f64) {
    assert_efficient(pull_over(link.clone()).run(SECONDS)[0], &link, share_min);
}

#[test]
fn a_run_depends_only_on_its_seed() {
    let run = |seed| {
        let mut network = Network::new(Link { loss: 0.05, ..Link::new(10.0, 50) }, seed);
        add_pull(&mut network);
        network.run(5.0)
    };
    assert_eq!(run(1), run(1));
    assert_ne!(run(1), run(2));
}

#[test]
#[ignore = "slow: make test-all"]
fn random_loss_costs_little_more_than_the_lost_packets() {
    for (loss, share_min) in [(0.0, 0.9), (0.01, 0.88), (0.05, 0.83), (0.1, 0.77), (0.2, 0.5)] {
        assert_pull(Link { loss, ..usual() }, share_min);
    }
}

#[test]
#[ignore = "slow: make test-all"]
fn a_short_pull_fills_a_gigabit_link_with_a_little_loss() {
    let link = Link { loss: 0.001, ..Link::new(1_000.0, 10) };
    let outcome = pull_over(link.clone()).run(2.0)[0];
    println!("{outcome:?}");
    assert_efficient(outcome, &link, 0.86);
}

#[test]
fn cubic_stalls_on_the_same_link() {
    let mut network = Network::new(Link { loss: 0.02, ..usual() }, 1);
    add_cubic(&mut network);
    assert!(network.run(SECONDS)[0].share < 0.05);
}

#[test]
#[ignore = "slow: make test-all"]
fn the_single_stream_of_the_raft_log_fills_a_lossy_link() {
    let link = Link { loss: 0.1, ..usual() };
    let mut network = Network::new(link.clone(), 1);
    network.add_flow(Channel::Raft.far_transport(), 1);
    assert_efficient(network.run(SECONDS)[0], &link, 0.7);
}

#[test]
fn long_and_narrow_links_are_filled() {
    assert_pull(Link { loss: 0.01, ..Link::new(10.0, 600) }, 0.72);
    assert_pull(Link { loss: 0.05, ..Link::new(2.0, 200) }, 0.8);
    // The smallest window has five packets, and a queue of 50 ms would hold two.
    assert_pull(Link { bottleneck: Bottleneck::Queue(ms(500)), ..Link::new(0.512, 50) }, 0.9);
}

#[test]
#[ignore = "slow: make test-all"]
fn a_short_queue_and_a_policer_are_not_overrun() {
    let queue = Bottleneck::Queue;
    let policer = Bottleneck::Policer;
    for bottleneck in [queue(ms(5)), policer(ms(10)), policer(ms(100))] {
        assert_pull(Link { bottleneck, ..usual() }, 0.8);
    }
    assert_pull(Link { bottleneck: policer(ms(50)), loss: 0.05, ..usual() }, 0.75);
}

#[test]
#[ignore = "slow: make test-all"]
fn bursts_of_loss_and_reordering_are_no_congestion() {
    assert_pull(Link { loss: 0.02, loss_burst: 5.0, ..usual() }, 0.8);
    assert_pull(Link { jitter: ms(10), ..usual() }, 0.85);
    assert_pull(Link { reorder: 0.25, reorder_by: ms(5), ..usual() }, 0.85);
}

#[test]
#[ignore = "slow: make test-all"]
fn a_twentieth_of_the_rate_carries_the_acknowledgements() {
    for mbit_per_second in [5.0, 100.0] {
        let link = Link { loss: 0.01, ..Link::new(mbit_per_second, 50) };
        let mut network = pull_over(link.clone());
        network.back.bytes_per_second /= 20;
        assert_efficient(network.run(SECONDS)[0], &link, 0.85);
    }
}

#[test]
#[ignore = "slow: make test-all"]
fn a_deep_queue_stays_almost_empty() {
    for (round_trip_ms, queue_max) in [(1, ms(10)), (50, ms(20))] {
        let bottleneck = Bottleneck::Queue(ms(2000));
        let outcome =
            pull_over(Link { bottleneck, ..Link::new(100.0, round_trip_ms) }).run(10.0)[0];
        assert!(outcome.share > 0.85 && outcome.queue < queue_max, "{outcome:?}");
    }
}

#[test]
#[ignore = "slow: make test-all"]
fn the_window_follows_a_rate_that_drops_to_a_tenth_and_returns() {
    let mut network = pull_over(usual());
    network.run(5.0);
    network.forward.bytes_per_second /= 10;
    assert_efficient(network.run(10.0)[0], &usual(), 0.85);
    network.forward.bytes_per_second *= 10;
    network.run(8.0);
    assert_efficient(network.run(5.0)[0], &usual(), 0.85);
}

#[test]
fn loss_that_begins_later_is_recognised_as_random() {
    let mut network = pull_over(usual());
    let lossy = Link { loss: 0.1, ..usual() };
    network.run(3.0);
    network.forward = lossy.clone();
    network.run(3.0);
    assert_efficient(network.run(5.0)[0], &lossy, 0.7);
}

#[test]
fn a_longer_route_is_not_taken_for_a_queue() {
    let mut network = pull_over(Link::new(50.0, 10));
    let long = Link::new(50.0, 200);
    network.run(3.0);
    network.forward = long.clone();
    network.back = long.clone();
    network.run(10.0);
    assert_efficient(network.run(5.0)[0], &long, 0.8);
}

#[test]
fn the_rate_returns_at_once_after_an_outage() {
    let mut network = pull_over(usual());
    network.run(3.0);
    network.forward.cut = true;
    network.run(1.0);
    network.forward.cut = false;
    assert!(network.run(2.0)[0].share > 0.6);
}

#[test]
#[ignore = "slow: make test-all"]
fn cubic_and_a_pull_each_keep_a_quarter_whichever_came_first() {
    let orders: [[fn(&mut Network); 2]; 2] = [[add_pull, add_cubic], [add_cubic, add_pull]];
    for [first, second] in orders {
        let mut network = Network::new(usual(), 1);
        first(&mut network);
        network.run(3.0);
        second(&mut network);
        let outcomes = network.run(SECONDS);
        assert!(outcomes.iter().all(|outcome| outcome.share >= 0.25), "{outcomes:?}");
    }
}

#[test]
#[ignore = "slow: make test-all"]
fn three_sources_share_a_link_without_flooding_it() {
    let queue = Bottleneck::Queue;
    let policer = Bottleneck::Policer;
    for bottleneck in [queue(ms(5)), queue(ms(500)), policer(ms(100))] {
        let mut network = pull_over(Link { bottleneck, ..usual() });
        for _ in 0..2 {
            network.run(0.03);
            add_pull(&mut network);
        }
        let outcomes = network.run(SECONDS);
        let share: f64 = outcomes.iter().map(|outcome| outcome.share).sum();
        let sent: f64 = outcomes.iter().map(|outcome| outcome.share * outcome.cost).sum();
        let is_fair = outcomes.iter().all(|flow| flow.share > 0.1 && flow.queue < ms(50));
        assert!(share > 0.85 && sent < 1.2 * share && is_fair, "{outcomes:?}");
    }
}
