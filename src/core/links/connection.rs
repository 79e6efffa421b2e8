//! Every call to another cluster begins here.

use std::sync::Arc;

use crate::host::{Host, Remote};
use crate::proto::v1;
use crate::state::links;
use crate::types::{Code, Command, Failure, Name, Scope};

/// The client of a remote, as long as its stored profile stays the same.
#[derive(Default)]
pub(super) struct Connection(Option<(v1::Remote, Arc<dyn Remote>)>);

impl Connection {
    /// Also stores what the other cluster has announced since the last call, so that the next leader trusts
    /// a new authority and finds new nodes.
    pub async fn remote(
        &mut self,
        host: &Arc<dyn Host>,
        name: &str,
    ) -> Result<Arc<dyn Remote>, Failure> {
        let stored = links::remote(&*host.state()?, name)?;
        if stored.is_suspended {
            return Err(suspended(name));
        }
        self.0.take_if(|(known, _)| *known != stored);
        let (known, remote) = match &mut self.0 {
            Some(connected) => connected,
            unconnected => {
                let remote = host.connect(&stored)?;
                unconnected.insert((stored, remote))
            }
        };
        let announced = remote.profile();
        if (&announced.ca_pem, &announced.endpoints) != (&known.ca_pem, &known.endpoints) {
            // The client knows them either way, and the next call stores them if this one cannot.
            if host.commit(Command::set_remote(announced.clone(), true)).await.is_ok() {
                *known = announced;
            }
        }
        Ok(remote.clone())
    }
}

fn suspended(name: &str) -> Failure {
    let message = format!("the remote {name} is suspended, because this cluster was restored");
    Failure::new(Code::Unavailable, message)
        .hint(format!("unless this is a drill, run `ratoon remote resume {name}`"))
}

/// Marks a failure as that of another cluster.
pub(super) fn of_remote(name: &str) -> impl Fn(Failure) -> Failure {
    move |failure| Failure { message: format!("remote {name}: {}", failure.message), ..failure }
}

/// A job that fails with `not_ready` only waits for the state of its own node. A link that is refused by a
/// node of the other cluster is failing.
pub(super) fn of_job(failure: Failure) -> Failure {
    match failure.code {
        Code::NotReady => Failure { code: Code::Unavailable, ..failure },
        _ => failure,
    }
}

/// Removes the slot of a dropped link at its source. If that fails, the slot stops keeping changes after
/// 30 days.
pub async fn drop_remote_slot(host: &Arc<dyn Host>, link: &v1::Link) -> Result<(), Failure> {
    let source: Scope = link.source.parse()?;
    let slot = Name::parse("slot", &link.slot)?;
    let remote = Connection::default().remote(host, &link.remote).await?;
    remote.drop_slot(&source.namespace, &slot).await
}
