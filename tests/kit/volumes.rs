//! A cluster that backs up to a volume in memory.

use std::sync::Arc;

use futures::TryStreamExt;
use ratoon_backups::*;
use ratoon_core::FEATURES;
use ratoon_model::proto::v1::{BackupAction, BackupProgress, SetBackupRequest};
use ratoon_model::storage::StateStorage;
use ratoon_model::storage::memory::MemoryState;
use ratoon_model::types::Release;

use crate::memory::MemoryObjects;
use crate::*;
use crate::{Cluster, shown_in};

pub const URL: &str = "file:///backups";

pub const HOUR_MS: u64 = 3_600_000;

pub fn request(action: BackupAction) -> SetBackupRequest {
    let url = URL.to_owned();
    let key = vec![1; 32].into();
    SetBackupRequest { url, key, action: action.into(), ..SetBackupRequest::default() }
}

impl Cluster {
    pub fn volume(&self) -> Arc<MemoryObjects> {
        self.machine.store(URL)
    }

    pub fn progress(&self) -> BackupProgress {
        let backup = destination(&*self.view(), URL).unwrap().status.unwrap();
        backup.progress.unwrap_or_default()
    }

    /// Returns the index of the newest restore point, or the code of the failure.
    pub fn serve(&self, request: SetBackupRequest) -> Result<Index, String> {
        let index = self.run(Command::from(BackupCommand::Set(request))).unwrap();
        self.until(|| self.progress().served >= index);
        let progress = self.progress();
        progress.failure.map_or(Ok(progress.index), |failure| Err(failure.code))
    }

    pub fn back_up(&self) -> Result<Index, String> {
        self.serve(request(BackupAction::Create))
    }

    pub fn schedule(&self, every_ms: u64, keep_ms: u64) {
        let every_ms = Some(every_ms);
        let keep_ms = Some(keep_ms);
        self.serve(SetBackupRequest { every_ms, keep_ms, ..request(BackupAction::Create) })
            .unwrap();
    }

    /// The indexes that the newest manifest can restore.
    pub fn restore_points(&self) -> Vec<Index> {
        let manifest = self.machine.run(ObjectSnapshotStore(self.volume()).newest(0));
        let points = manifest.unwrap().unwrap_or_default().points;
        restore_points(&points).iter().map(|(_, point)| point.index).collect()
    }

    pub fn restore(&self, revision: Revision) -> Result<(Restore, MemoryState), Failure> {
        let store = ObjectSnapshotStore(self.volume());
        self.machine.run(async {
            let manifest = store.newest(0).await?.unwrap_or_default();
            let plan = Restore::plan(&store, &manifest, &revision, &Release::THIS).await?;
            let part: Vec<_> = plan.read(plan.parts()[0].pieces.clone()).try_collect().await?;
            let db = self.nodes[0].state_of(&part.concat()).unwrap();
            plan.replay(&db, FEATURES).await?;
            plan.require_wanted()?;
            plan.packs(&*db.view())?.require_complete()?;
            Ok((plan, db))
        })
    }

    pub fn restored(&self, revision: Revision) -> Result<String, Failure> {
        shown_in(&*self.restore(revision)?.1.view(), "c")
    }
}
