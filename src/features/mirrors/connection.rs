//! Opens and caches the client for a *remote*: another cluster, as described by a stored *profile*
//! with its addresses, its certificate authority, and this cluster's key for it.
//!
//! Every replication between two clusters gets its client here.

use std::sync::Arc;

use ratoon_api::parse::milliseconds;
use ratoon_jobs::host::{Host, Remote};
use ratoon_model::proto::v1;
use ratoon_model::types::{Code, Command, Failure, Name, Scope};

use super::pacer::foreign;
use super::state;

/// A cache of one remote's client. The client is reused as long as the stored profile of the remote
/// stays the same.
#[derive(Default)]
pub(super) struct Connection {
    cached: Option<CachedClient>,
    /// Whether the connection may be silent for as long as the remote's heartbeat.
    is_for_heartbeats: bool,
}

struct CachedClient {
    /// The profile as it is stored in the replicated state.
    profile: v1::Remote,
    client: Arc<dyn Remote>,
}

impl Connection {
    pub fn for_heartbeats() -> Connection {
        Connection { cached: None, is_for_heartbeats: true }
    }

    /// Returns the client for the remote `name`.
    ///
    /// The other cluster may have announced new nodes or a new certificate authority since the last
    /// call. This function commits them to the profile, so that the next leader knows them, too.
    pub async fn remote(
        &mut self,
        host: &Arc<dyn Host>,
        name: &str,
    ) -> Result<Arc<dyn Remote>, Failure> {
        // A copy would call in the name of the original.
        host.register().keyring.require_no_fork()?;
        let stored = state::remote(&*host.state()?, name)?;
        if stored.is_suspended {
            return Err(suspended(name));
        }
        self.cached.take_if(|cached| cached.profile != stored);
        let CachedClient { profile, client } = match &mut self.cached {
            Some(cached) => cached,
            empty => {
                let heartbeat = milliseconds(state::heartbeat_of(stored.heartbeat_ms));
                let heartbeat_ms = if self.is_for_heartbeats { heartbeat } else { 0 };
                let client = host.connect(&v1::Remote { heartbeat_ms, ..stored.clone() })?;
                empty.insert(CachedClient { profile: stored, client })
            }
        };
        let announced = v1::Remote { heartbeat_ms: profile.heartbeat_ms, ..client.profile() };
        let has_changed =
            announced.ca_pem != profile.ca_pem || announced.endpoints != profile.endpoints;
        if has_changed {
            let replace = true;
            // A failure can be ignored: the client works either way, and the next call retries.
            if host.commit(Command::set_remote(announced.clone(), replace)).await.is_ok() {
                *profile = announced;
            }
        }
        Ok(client.clone())
    }
}

fn suspended(name: &str) -> Failure {
    let message = format!("the remote {name} is suspended, because this cluster was restored");
    Failure::new(Code::Unavailable, message)
        .hint(format!("unless this is a drill, run `ratoon remote resume {name}`"))
}

/// Returns a function that marks a failure as that of the remote.
pub(super) fn from_remote(name: &str) -> impl Fn(Failure) -> Failure {
    move |failure| foreign(&format!("remote {name}"), &failure)
}

/// Turns `NotReady` into `Unavailable`. The job supervisor takes `NotReady` to mean that this node
/// is still waiting for its own state, and would not show the replication as failing.
pub(super) fn as_job_failure(failure: Failure) -> Failure {
    match failure.code {
        Code::NotReady => Failure { code: Code::Unavailable, ..failure },
        _ => failure,
    }
}

/// Removes the *slot* of a dropped replication: the marker that makes the source cluster retain its
/// changes for this replication. If that fails, the slot stops retaining changes after 30 days.
pub async fn drop_remote_slot(
    host: &Arc<dyn Host>,
    replication: &v1::Replication,
) -> Result<(), Failure> {
    let source: Scope = replication.source.parse()?;
    let slot = Name::parse("watch", &replication.watch)?;
    let remote = Connection::default().remote(host, &replication.remote).await?;
    remote.drop_slot(&source.namespace, &slot).await
}
