//! Links are cut in one or both directions, lose datagrams, or delay them.

use std::time::Duration;

use anyhow::Result;
use ratoon_harness::proxy::Link;

use crate::cluster::{ChaosCluster, INITIAL_NODES};
use crate::kind;
use ratoon_harness::{Channel, NodeNumber};
use ratoon_history::random::Random;

/// The number of nodes in the ring. Each node and its two neighbours are a majority.
const RING: usize = 5;

pub async fn partitions(cluster: &mut ChaosCluster) -> Result<()> {
    while cluster.next_round().await? {
        let (kind, alone): (_, Vec<NodeNumber>) = match cluster.random.below(5) {
            0 | 1 => (kind::PARTITION_ONE, vec![cluster.pick_initial_node()]),
            2 | 3 => (kind::PARTITION_LEADER, vec![cluster.leader().await?]),
            _ => (kind::PARTITION_ALL, (1..=INITIAL_NODES).collect()),
        };
        let fault = cluster.begin_fault(kind, &alone, format!("{alone:?} cut off"));
        for number in &alone {
            cluster.net.change_node(*number, &Channel::BOTH, |link| link.cut = true);
        }
        cluster.sleep_between(1_000, 12_000).await?;
        cluster.end_and_recover(fault).await?;
    }
    Ok(())
}

pub async fn one_way(cluster: &mut ChaosCluster) -> Result<()> {
    while cluster.next_round().await? {
        let target = match cluster.random.below(2) {
            0 => cluster.pick_initial_node(),
            _ => cluster.leader().await?,
        };
        let receives_nothing = cluster.random.chance(500);
        let kind = if receives_nothing { kind::RECEIVES_NOTHING } else { kind::SENDS_NOTHING };
        let fault = cluster.begin_fault(kind, &[target], format!("node {target}"));
        for other in cluster.net.numbers().into_iter().filter(|other| *other != target) {
            let (from, to) = if receives_nothing { (other, target) } else { (target, other) };
            cluster.net.change_one_way(from, to, |link| link.cut = true);
        }
        cluster.sleep_between(1_000, 12_000).await?;
        cluster.end_and_recover(fault).await?;
    }
    Ok(())
}

pub async fn ring(cluster: &mut ChaosCluster) -> Result<()> {
    while cluster.nodes.len() < RING {
        let number = cluster.join().await?;
        cluster.wait_until_joined(number).await?;
    }
    while cluster.next_round().await? {
        let mut order: Vec<NodeNumber> = cluster.nodes.keys().copied().collect();
        shuffle(&mut order, &mut cluster.random);
        let fault = cluster.begin_fault(kind::RING, &order, format!("{order:?}"));
        for (one, other) in pairs(order.len()) {
            if !are_neighbours(one, other, order.len()) {
                cluster.net.change_pair(order[one], order[other], |link| link.cut = true);
            }
        }
        cluster.sleep_between(3_000, 15_000).await?;
        cluster.end_and_recover(fault).await?;
    }
    Ok(())
}

pub async fn swizzle(cluster: &mut ChaosCluster) -> Result<()> {
    while cluster.next_round().await? {
        let numbers = cluster.net.numbers();
        // The two directions of a link are cut separately.
        let mut links: Vec<(NodeNumber, NodeNumber)> = pairs(numbers.len())
            .flat_map(|(one, other)| {
                [(numbers[one], numbers[other]), (numbers[other], numbers[one])]
            })
            .collect();
        shuffle(&mut links, &mut cluster.random);
        links.truncate(cluster.random.between(2, links.len() as u64) as usize);
        let fault = cluster.begin_fault(kind::SWIZZLE, &numbers, format!("{links:?}"));
        for is_cut in [true, false] {
            shuffle(&mut links, &mut cluster.random);
            for (from, to) in links.clone() {
                cluster.net.change_one_way(from, to, |link| link.cut = is_cut);
                cluster.sleep_between(200, 2_000).await?;
            }
        }
        cluster.end_and_recover(fault).await?;
    }
    Ok(())
}

pub async fn lossy(cluster: &mut ChaosCluster) -> Result<()> {
    while cluster.next_round().await? {
        let random = &mut cluster.random;
        let share = |random: &mut Random, most: u64| random.below(most) as f64 / 1000.0;
        let link = Link {
            loss: 0.01 + share(random, 290),
            duplicate: share(random, 200),
            reorder: share(random, 200),
            reorder_by: Duration::from_millis(random.between(1, 40)),
            delay: Duration::from_millis(random.between(0, 80)),
            jitter: Duration::from_millis(random.between(0, 40)),
            ..Link::default()
        };
        let detail = format!(
            "loss {:.0} %, duplicated {:.0} %, reordered {:.0} %, delay {:?} plus up to {:?}",
            100.0 * link.loss,
            100.0 * link.duplicate,
            100.0 * link.reorder,
            link.delay,
            link.jitter
        );
        let numbers = cluster.net.numbers();
        let fault = cluster.begin_fault(kind::LOSSY, &numbers, detail);
        for (one, other) in pairs(numbers.len()) {
            cluster.net.change_pair(numbers[one], numbers[other], |now| now.clone_from(&link));
        }
        cluster.sleep_between(8_000, 20_000).await?;
        cluster.end_and_recover(fault).await?;
    }
    Ok(())
}

/// All pairs of indices below `count`.
fn pairs(count: usize) -> impl Iterator<Item = (usize, usize)> {
    (0..count).flat_map(move |one| (one + 1..count).map(move |other| (one, other)))
}

fn are_neighbours(one: usize, other: usize, count: usize) -> bool {
    (one + 1) % count == other || (other + 1) % count == one
}

pub fn shuffle<T>(list: &mut [T], random: &mut Random) {
    for at in (1..list.len()).rev() {
        list.swap(at, random.below(at as u64 + 1) as usize);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn in_a_ring_each_node_and_its_neighbours_are_a_quorum() {
        for node in 0..RING {
            let is_connected = |other: &usize| are_neighbours(node, *other, RING);
            assert_eq!((0..RING).filter(is_connected).count() + 1, RING / 2 + 1);
        }
    }

    #[test]
    fn a_shuffle_keeps_all_items_and_is_determined_by_its_seed() {
        let order = |seed| {
            let mut list: Vec<u32> = (0..20).collect();
            shuffle(&mut list, &mut Random::new(seed));
            list
        };
        assert_eq!(order(1), order(1));
        assert_ne!(order(1), order(2));
        let mut sorted = order(3);
        sorted.sort_unstable();
        assert!(sorted.into_iter().eq(0..20));
    }
}
