//! Writes to a namespace with a small quota, beside the other workloads. No accepted put may leave
//! it above its quota, and in the end all its bytes must be credited back.

use anyhow::{Result, ensure};
use bytes::Bytes;
use ratoon_core::features::quotas;
use ratoon_core::store::read::{self, describe};
use ratoon_model::proto::v1;
use ratoon_model::types::{
    Action, Code, CollectionName, Command, Dependants, Expiry, Name, SettingsChange, Write,
};

use super::{Stage, Workload};
use crate::cluster::Entry;
use crate::world::{Site, World};

const NAMESPACE: &str = "limited";
const QUOTA_BYTES: u64 = 600;

pub struct Quotas;

fn namespace() -> Name {
    Name::parse("namespace", NAMESPACE).expect("the constant is a name")
}

fn collection() -> CollectionName {
    CollectionName::parse(NAMESPACE, "c").expect("the constants are names")
}

impl Workload for Quotas {
    fn check_entry(&mut self, world: &mut World, _: Site, entry: &Entry) -> Result<()> {
        let Some(Command::Batch(batch)) = &entry.command else { return Ok(()) };
        let is_limited = |write: &v1::Write| {
            write.collection.as_ref().is_some_and(|name| name.namespace == NAMESPACE)
        };
        let is_put = |write: &v1::Write| matches!(write.action, Some(v1::write::Action::Put(_)));
        let adds = batch.writes.iter().any(|write| is_limited(write) && is_put(write));
        match &entry.reply {
            Err(failure) if failure.code == Code::QuotaExceeded => {
                ensure!(adds, "a quota has refused a deletion, or a write to another namespace");
                world.environment.lock().figures.quota_refusals += 1;
            }
            Ok(_) if adds => {
                let quota =
                    quotas::quota_of(&*entry.state.view(), &namespace())?.unwrap_or_default();
                ensure!(quota.used_bytes <= QUOTA_BYTES, "a put has exceeded the quota: {quota:?}");
            }
            _ => {}
        }
        Ok(())
    }

    fn act(&mut self, world: &mut World) -> Result<()> {
        if !world.random.chance(100) {
            return Ok(());
        }
        let view = world.clusters[0].reference().newest();
        let random = &mut world.random;
        let key = Bytes::from(random.below(4).to_string());
        let command = if quotas::quota_of(&*view, &namespace())?.is_none() {
            Command::set_quota(NAMESPACE, QUOTA_BYTES)
        } else if read::require_namespace(&*view, &namespace()).is_err() {
            Command::create_namespace(namespace())
        } else if describe::describe(&*view, &collection()).is_err() {
            Command::create_collection_with(
                collection(),
                SettingsChange { history_ms: Some(0), ..Default::default() },
            )
        } else if random.chance(100) {
            Command::truncate_collection(collection())
        } else if random.chance(200) {
            Command::write([Write::delete(&collection(), key)].into())
        } else {
            let value = vec![0; random.below(QUOTA_BYTES) as usize].into();
            let action = Action::Put { value, content_type: String::new(), expiry: Expiry::Never };
            Command::write([Write::new(&collection(), key, action)].into())
        };
        world.clusters[0].propose(command);
        Ok(())
    }

    fn finish(&mut self, world: &mut World, stage: Stage) -> Result<Option<String>> {
        if stage != Stage::Delete {
            return Ok(None);
        }
        let view = world.clusters[0].reference().newest();
        if describe::describe(&*view, &collection()).is_ok() {
            world.clusters[0]
                .propose(Command::drop_collection_with(collection(), Dependants::Detach));
            return Ok(Some("the collection with a quota is not dropped".to_owned()));
        }
        let used_bytes = quotas::quota_of(&*view, &namespace())?.unwrap_or_default().used_bytes;
        Ok((used_bytes > 0).then(|| format!("{used_bytes} bytes still count against the quota")))
    }
}
