//! The commands on the content of files. Their effects validate the fields.

use ratoon_model::proto::internal::v1 as internal;
use ratoon_model::types::{FileCommand, Permission, Purged};
use ratoon_store::commands::known;
use ratoon_store::transaction::audit::Audit;
use ratoon_store::transaction::plan::{Planned, Rules};

use super::state;

/// The response is empty, except for a sweep.
pub fn file(message: internal::FileCommand) -> Planned<Purged> {
    let command = known(message.kind)?;
    let rules = match &command {
        FileCommand::Add(add) => {
            let has_content = add.pack.is_some() || !add.lists.is_empty();
            Rules::needs_in_unparsed(Permission::Write, &add.namespace)
                .despite_protection()
                .stores_data_if(has_content && add.replaces.is_empty())
        }
        FileCommand::DropBucket(bucket) => {
            let action = if bucket.collections.is_empty() {
                "drop namespace"
            } else {
                "drop empty collections"
            };
            Rules::needs_in_unparsed(Permission::Own, &bucket.namespace)
                .audit(Audit::data(action, &bucket.namespace))
        }
        FileCommand::PlacePrefix(place) => {
            Rules::needs_in_unparsed(Permission::Own, &place.namespace)
        }
        FileCommand::SetS3Key(key) => {
            Rules::admin().audit(Audit::access("create s3 key", &key.client))
        }
        FileCommand::Hold(_) | FileCommand::Sweep(_) => Rules::admin(),
    };
    Ok(rules.metered().call(move |tx| {
        state::file_command(tx, &command)?;
        Ok(tx.purged)
    }))
}
