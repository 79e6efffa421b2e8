//! Self-healing of backups: finds missing or corrupt objects in a store, and repairs the backup.
//!
//! | lost | then |
//! |---|---|
//! | a pack that the cluster still has | it is stored again, and all points stay |
//! | another pack | earlier points lack these files; `--allow-missing` restores the rest |
//! | a part of a snapshot, or a log segment | the points that need it are gone; the next round stores a snapshot if necessary |
//! | the contents of a point | they are stored again if this session has read them, and are gone otherwise |
//! | a manifest | the previous manifest is used. After each inspection, the last two are equal |
//!
//! The progress names the newest restore point that is gone or lacks a pack. That raises the condition
//! `restore_points_lost` until the point would have expired.

use std::collections::BTreeSet;
use std::time::Duration;

use ratoon_model::limits::MIB;
use ratoon_model::pack::PackId;
use ratoon_model::types::{Code, Failure};

use super::BackupError;
use super::messages::{BackupPoint, ObjectRef};
use super::store::data_name;
use super::timeline::restore_points;
use super::writer::Writer;

/// Each inspection reads one in this many objects, so that hourly inspections read all in 30 days.
const READ_SHARE: u64 = 720;
const READ_BYTES_MIN: u64 = 16 * MIB as u64;
/// How many times an object that seems lost is read again.
const CONFIRMATIONS: usize = 3;
const CONFIRMATION_PAUSE: Duration = Duration::from_millis(300);

/// Chooses the objects that one inspection reads, starting after the object named `last`. `objects`
/// must be sorted.
pub(super) fn next_to_read(mut objects: Vec<ObjectRef>, last: &str) -> Vec<ObjectRef> {
    let total_bytes: u64 = objects.iter().map(|object| object.bytes).sum();
    let already_read = objects.partition_point(|object| *data_name(object.id()) <= *last);
    objects.rotate_left(already_read);
    let mut bytes_left = READ_BYTES_MIN.max(total_bytes / READ_SHARE);
    let fits = |object: &ObjectRef| {
        let has_space = bytes_left > 0;
        bytes_left = bytes_left.saturating_sub(object.bytes);
        has_space
    };
    objects.into_iter().take_while(fits).collect()
}

impl Writer {
    /// Moves objects to the front of `unread`. Returns whether some were waiting there already.
    pub fn read_first(&mut self, objects: Vec<ObjectRef>) -> bool {
        let ids = BTreeSet::from_iter(objects.iter().map(ObjectRef::id));
        let waiting = self.unread.len();
        self.unread.retain(|object| !ids.contains(&object.id()));
        let were_waiting = self.unread.len() < waiting;
        self.unread.splice(..0, objects);
        were_waiting
    }

    /// Reads `unread` objects for the time of a round, and heals the backup if some are lost.
    /// Returns their names. The next manifest publishes the result.
    pub async fn read_some(&mut self) -> Result<Vec<String>, BackupError> {
        let store = &self.uploader.store;
        let check = |object: ObjectRef| async move { (store.is_lost(&object).await, object) };
        let results = self.uploader.for_one_round(self.unread.clone(), check).await;
        let read_count = results.len();

        let mut suspects = Vec::new();
        let mut failures = Vec::new();
        for (is_lost, object) in results {
            match is_lost {
                Ok(true) => suspects.push(object),
                Ok(false) => {}
                Err(failure) => failures.push((object, failure)),
            }
        }

        if !suspects.is_empty() {
            let needed = self.timeline.objects();
            suspects.retain(|object| needed.contains(object));
        }
        let lost = self.confirm_lost(suspects).await?;

        let points_before = restore_points(&self.timeline.summaries()).len();
        for object in &lost {
            self.heal(object).await?;
        }

        self.unread.drain(..read_count);
        // An object that the store refuses to read must not keep the others from being healed.
        self.unread.extend(failures.iter().map(|(object, _)| object.clone()));
        let last_failure = failures.pop();
        if lost.is_empty()
            && let Some((_, failure)) = last_failure
        {
            return Err(failure.into());
        }

        let names: Vec<_> = lost.iter().map(|object| data_name(object.id())).collect();
        if let [first, ..] = &names[..] {
            let points = points_before - restore_points(&self.timeline.summaries()).len();
            slog::warn!(self.host.logger(), "the store of a backup has lost objects: check it";
                "first" => first, "objects" => names.len(), "lost_restore_points" => points);
        }
        Ok(names)
    }

    /// Returns the suspects whose loss is confirmed. Dropping a restore point cannot be undone, so
    /// each suspect is read several times, with pauses. An unmounted volume seems to have lost
    /// everything, so the identity of the store is checked before and after each read.
    pub async fn confirm_lost(
        &self,
        mut suspects: Vec<ObjectRef>,
    ) -> Result<Vec<ObjectRef>, BackupError> {
        for _ in 0..CONFIRMATIONS {
            if suspects.is_empty() {
                break;
            }
            self.host.sleep(CONFIRMATION_PAUSE).await;
            self.require_witness().await?;
            for object in std::mem::take(&mut suspects) {
                if self.uploader.store.is_lost(&object).await? {
                    suspects.push(object);
                }
            }
            self.require_witness().await?;
        }
        Ok(suspects)
    }

    async fn heal(&mut self, object: &ObjectRef) -> Result<(), Failure> {
        let replacement = match self.timeline.pack_in(object) {
            Some(id) => self.store_pack_again(id).await?,
            None => None,
        };
        let before = self.timeline.summaries();
        let incomplete = match replacement {
            Some(_) => BTreeSet::new(),
            None => self.timeline.points_with_pack(object),
        };
        self.timeline.replace(object, replacement);
        self.forget_plans(object);
        let after = self.timeline.summaries();
        let left =
            BTreeSet::from_iter(restore_points(&after).iter().map(|(position, _)| *position));
        for (position, point) in restore_points(&before) {
            if !left.contains(&position) || incomplete.contains(&position) {
                self.note_lost_point(point);
            }
        }
        Ok(())
    }

    pub fn note_lost_point(&mut self, point: &BackupPoint) {
        self.lost_point = self.lost_point.max(Some((point.monotonic_ms, point.unix_ms)));
    }

    /// Uploads a lost pack from the cluster again. Returns `None` if the cluster has no intact copy
    /// either.
    async fn store_pack_again(&self, id: PackId) -> Result<Option<ObjectRef>, Failure> {
        let Some(row) = ratoon_files::pack(&*self.host.state()?, id)? else { return Ok(None) };
        match self.uploader.put_pack(id, row).await {
            Err(Failure { code: Code::Corrupt, .. }) => Ok(None),
            stored => Ok(stored?.and_then(|pack| pack.object)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inspections_read_all_objects_in_turn() {
        let bytes = READ_BYTES_MIN / 2;
        let objects: Vec<_> = (1..=3)
            .map(|serial| ObjectRef { job: 1, serial, bytes, ..Default::default() })
            .collect();
        let serials = |last: &str| -> Vec<u64> {
            next_to_read(objects.clone(), last).iter().map(|object| object.serial).collect()
        };
        assert_eq!(serials(""), [1, 2]);
        assert_eq!(serials(&data_name((1, 2))), [3, 1]);
        assert_eq!(serials(&data_name((1, 3))), [1, 2]);
    }
}
