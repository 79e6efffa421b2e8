//! The tables of remotes, and of the replications from and to them.

use prost::Message;
use ratoon_model::proto::v1;
use ratoon_model::types::{Name, Risk, Scope};
use ratoon_store::key::Key;
use ratoon_store::stored::Charge;
use ratoon_store::table::{AnyTable, Charges, Fate, Table};

use super::state::PushTarget;
use super::state::messages::replication::Role;
use super::state::messages::{PushRow, Replication};

pub const ALL: &[&dyn AnyTable] = &[&REMOTES, &REPLICATIONS, &PUSHES];

pub const REMOTES: Table<Name, v1::Remote> =
    Table::of_messages(0x1c, Fate::Shown(Risk::Remotes, |name, _| vec![name.to_string()]));
/// By their scope in this cluster. Write them with `store_replication` and `delete_replication`.
pub const REPLICATIONS: Table<Scope, Replication> =
    Table::of_messages(0x1d, Fate::Shown(Risk::Mirrors, with_role)).charged(charges);
pub const PUSHES: Table<PushTarget, PushRow> = Table::of_messages(
    0x1f,
    Fate::Shown(Risk::Mirrors, |target, _| vec![format!("{target} (pushed from here)")]),
);

impl Key for PushTarget {
    fn write(&self, bytes: &mut Vec<u8>) {
        self.to_string().write(bytes);
    }

    fn read(bytes: &mut &[u8]) -> Option<PushTarget> {
        let text = String::read(bytes)?;
        let (remote, scope) = text.split_once(':')?;
        PushTarget::parse(remote, scope).ok().filter(|target| target.to_string() == text)
    }
}

fn with_role(scope: Scope, replication: Replication) -> Vec<String> {
    let role = match replication.role() {
        Role::Copy => "finished copy",
        Role::Fetching => "unfinished copy",
        Role::Mirror => "mirror",
        Role::Promoted => "promoted",
        Role::Fenced => "fenced",
    };
    vec![format!("{scope} ({role})")]
}

/// The sender of a push decides what its row stores, so that counts as metadata. Other rows are
/// free, because only an administrator can start a replication with a remote.
fn charges(scope: Scope, replication: Replication) -> Charges {
    let charge = Charge::of_metadata(replication.encoded_len());
    let is_push = replication.options.is_some_and(|options| options.remote.is_empty());
    Vec::from_iter(is_push.then_some((scope.namespace, charge)))
}
