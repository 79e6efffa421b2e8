//! Races the collections of a bucket against objects in its root, beside the other workloads. No entry may
//! leave an object in the root that a collection hides.

use anyhow::{Result, ensure};
use ratoon_core::features::files::prefixes::{ROOT_COLLECTION, has_collection};
use ratoon_core::store::read;
use ratoon_model::proto::internal::v1::PlacePrefix;
use ratoon_model::types::{CollectionName, Command, FileCommand, Revision, Write};

use super::{Stage, Workload};
use crate::cluster::Entry;
use crate::world::{Site, World};

const NAMESPACE: &str = "prefixes";
const PREFIX: &str = "p";
const OBJECT: &str = "p/k";

pub struct Prefixes;

fn collection(name: &str) -> CollectionName {
    CollectionName::parse(NAMESPACE, name).expect("the constants are names")
}

impl Workload for Prefixes {
    fn check_entry(&mut self, _: &mut World, _: Site, entry: &Entry) -> Result<()> {
        let view = &*entry.state.view();
        let root = collection(ROOT_COLLECTION);
        if has_collection(view, &collection(PREFIX))? && has_collection(view, &root)? {
            let hidden = read::get(view, &root, OBJECT.as_bytes(), &Revision::Now)?;
            ensure!(hidden.is_none(), "a collection hides an object of the root");
        }
        Ok(())
    }

    fn act(&mut self, world: &mut World) -> Result<()> {
        let view = world.clusters[0].reference().newest();
        if !world.random.chance(60) {
            return Ok(());
        }
        let root = collection(ROOT_COLLECTION);
        let own = collection(PREFIX);
        let command = if read::require_namespace(&*view, &root.namespace).is_err() {
            Command::create_namespace(root.namespace)
        } else if !has_collection(&*view, &root)? {
            Command::create_collection(root)
        } else {
            let place = PlacePrefix { namespace: NAMESPACE.into(), prefix: PREFIX.into() };
            match world.random.below(6) {
                0 => FileCommand::PlacePrefix(place).into(),
                1 => Command::create_collection(own),
                2 => Command::drop_collection(own),
                3 => Command::restore_dropped(own),
                4 => Command::write([Write::put(&root, OBJECT, "")].into()),
                _ => Command::write([Write::delete(&root, OBJECT)].into()),
            }
        };
        world.clusters[0].propose(command);
        Ok(())
    }

    fn finish(&mut self, world: &mut World, stage: Stage) -> Result<Option<String>> {
        let view = world.clusters[0].reference().newest();
        let namespace = collection(PREFIX).namespace;
        if stage != Stage::Delete || read::require_namespace(&*view, &namespace).is_err() {
            return Ok(None);
        }
        world.clusters[0].propose(Command::purge_namespace(namespace));
        Ok(Some("the bucket is not dropped".to_owned()))
    }
}
