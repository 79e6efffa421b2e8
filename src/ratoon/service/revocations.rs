//! Finds the revocations that a backup has after the restored point, and keeps the operator from
//! being locked out by them. `ratoon_core::revocations` says what stays revoked.

use std::path::{Path, PathBuf};

use ratoon_client::Profile;
use ratoon_core::features::access::revocations::NO_KEY;
use ratoon_core::features::backups::messages::BackupManifest;
use ratoon_core::features::backups::restore_points;
use ratoon_core::revocations::Trusted;
use ratoon_core::store::{StateError, read};
use ratoon_model::storage::StateStorage;
use ratoon_model::types::{Code, Failure, Index, Name, RegisteredClient, Revision};
use ratoon_net::PublicKey;
use ratoon_storage::{Options, StateDb};

use super::{BackupReader, InitOptions};

/// What a restore has taken from the later points of its backup.
#[derive(Default)]
pub struct KeptRevocations {
    /// The last index whose revocations hold.
    pub index: Index,
    /// The newest point of the backup, if it could not be read.
    pub unreadable_index: Option<Index>,
    /// The clients whose key was replaced after the restored point, and which have none now.
    pub keyless_clients: Vec<Name>,
    /// Where the operator's profile was moved, because it is no longer an administrator's.
    pub old_profile: Option<PathBuf>,
    later: Option<Trusted>,
    /// The keys of the administrators that are left.
    administrators: Vec<[u8; 32]>,
}

impl KeptRevocations {
    /// Reads the newest intact point after `index`. It builds that state in `directory`, where the
    /// restored state then reuses the files that both have.
    pub(super) async fn find(
        reader: &BackupReader<'_>,
        mut manifest: BackupManifest,
        index: Index,
        (directory, options): (&Path, &Options),
    ) -> Result<KeptRevocations, Failure> {
        // Only the state is needed, so a point that waits for its packs will do.
        for point in &mut manifest.points {
            point.has_packs = true;
        }
        let points = restore_points(&manifest.points).into_iter().map(|(_, point)| point.index);
        let points: Vec<Index> = points.filter(|later| *later > index).collect();
        let read = async |index| {
            let mut plan = reader.plan_by(&manifest, &Revision::Index(index)).await?;
            let db = reader.state(&mut plan, directory, options).await?;
            let trusted = Trusted::read(&*db.view());
            db.discard();
            plan.require_wanted()?;
            Ok::<_, Failure>(trusted?)
        };

        // Corruption may be the reason for the earlier point. Then bisect for the last intact one.
        let mut kept = KeptRevocations::default();
        let mut left = &points[..];
        let mut next = left.len().saturating_sub(1);
        while let Some(&index) = left.get(next) {
            match read(index).await {
                Ok(trusted) => {
                    kept.index = index;
                    kept.later = Some(trusted);
                    left = &left[next + 1..];
                }
                Err(Failure { code: Code::Corrupt | Code::Incompatible, .. }) => {
                    kept.unreadable_index.get_or_insert(index);
                    left = &left[..next];
                }
                Err(failure) => return Err(failure),
            }
            next = left.len() / 2;
        }
        Ok(kept)
    }

    /// Applies the revocations to the restored state.
    pub(super) fn impose(&mut self, db: &StateDb) -> Result<(), Failure> {
        self.index = self.index.max(read::applied(&*db.view())?);
        if let Some(later) = &self.later {
            db.write(&later.impose(&*db.view())?).map_err(StateError::from)?;
        }
        for client in read::clients(&*db.view())? {
            if client.key == NO_KEY {
                self.keyless_clients.push(client.name);
            } else if client.is_administrator() {
                self.administrators.push(client.key);
            }
        }
        Ok(())
    }

    /// After a takeover, moves the operator's profile aside if that would leave them without an
    /// administrator. `adopt_profile` then creates a new one.
    pub(super) fn free_profile(&mut self, options: &InitOptions) -> Result<(), Failure> {
        let path = Profile::path_in(&options.config_directory, &options.profile)?;
        // Without a usable profile, there is nothing to move.
        let Ok(profile) = Profile::read(&path) else { return Ok(()) };
        let key = PublicKey::of_certificate(&profile.certificate_pem).map(|key| key.hash());
        let (Some(key), Some(later)) = (key, &self.later) else { return Ok(()) };

        let has_key = |client: &RegisteredClient| client.is_administrator() && client.key == key;
        let was_administrator = later.access.register.clients.values().any(|it| has_key(it));
        let is_demoted = was_administrator && !self.administrators.contains(&key);
        if !is_demoted && !self.administrators.is_empty() {
            return Ok(());
        }

        let aside = path.with_extension(format!("toml.before-{}", self.index));
        std::fs::rename(&path, &aside).map_err(|error| {
            let message = format!("{} cannot be moved aside: {error}", path.display());
            Failure::new(Code::Internal, message)
                .hint("the node is restored; `ratoon profile create` makes a new administrator")
        })?;
        self.old_profile = Some(aside);
        Ok(())
    }
}
