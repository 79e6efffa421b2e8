//! Power losses: the seed decides which unsynced changes survive. Synced data always survives.

use std::collections::BTreeMap;
use std::io;

use super::Losses;
use super::disk::{Body, Disk, ROOT, write};
use ratoon_history::random::Random;

impl Disk {
    /// Changes the file system to a state that a power loss may leave. That state is durable.
    /// Closes all handles.
    pub fn lose_power(&mut self, seed: u64) -> io::Result<Losses> {
        let mut random = Random::new(seed);
        let mut losses = Losses::default();
        let had_name: BTreeMap<u64, bool> =
            self.inodes.iter().map(|(number, inode)| (*number, !inode.is_removed())).collect();

        let survival_permille = draw_survival(&mut random);
        let (survivors, lost) = self.journal.take_survivors(&mut random, survival_permille);
        losses.entries_lost = lost;
        for change in survivors {
            self.make_durable(change);
        }
        self.handles.clear();
        let links = self.durable_links();
        for (number, had_name) in had_name {
            let exists = links.contains_key(&number);
            let is_file = self.inodes.get(&number).is_some_and(|inode| !inode.is_directory());
            losses.files_lost += u64::from(had_name && !exists && is_file);
            losses.files_returned += u64::from(!had_name && exists && is_file);
            if !exists {
                self.remove_inode(number);
            }
        }

        let survival_permille = draw_survival(&mut random);
        for (number, inode) in &mut self.inodes {
            inode.links = links[number];
            inode.durable_links = links[number];
            inode.pending_links = 0;
            inode.handles = 0;
            match &mut inode.body {
                Body::Directory(directory) => directory.names = directory.durable.clone(),
                Body::File(content) => {
                    losses.blocks_lost +=
                        write(content).lose_power(&mut random, survival_permille)?;
                }
            }
        }
        Ok(losses)
    }

    /// The number of durable entries of each inode that is reachable from the root.
    fn durable_links(&self) -> BTreeMap<u64, u32> {
        let mut links = BTreeMap::from([(ROOT, 1)]);
        let mut waiting = vec![ROOT];
        while let Some(number) = waiting.pop() {
            let Ok(directory) = self.directory(number) else { continue };
            for child in directory.durable.values() {
                *links.entry(*child).or_default() += 1;
                waiting.push(*child);
            }
        }
        links
    }
}

/// The chance of unsynced changes to survive, in permille. 0 and 1000 are frequent, because they
/// reveal missing syncs and wrong assumptions about the order of writes.
fn draw_survival(random: &mut Random) -> u64 {
    match random.below(8) {
        0..=2 => 0,
        3 => 1000,
        _ => random.between(1, 999),
    }
}
