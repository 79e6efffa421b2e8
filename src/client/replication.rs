//! Remotes, and replication between clusters: fetch, push and mirrors.

use ratoon_api::types::{Failure, Index, Name, ReplicationAction, Scope};
use ratoon_api::v1;

use super::call::{Kind, missing};
use super::changes::next_message;
use super::endpoints::Choice;
use super::rpc;
use super::{Client, Profile};

impl From<&v1::Remote> for Profile {
    fn from(remote: &v1::Remote) -> Profile {
        let v1::Remote { endpoints, server_name, ca_pem, certificate_pem, key_pem, .. } =
            remote.clone();
        let endpoints = endpoints.split_terminator(',').map(str::to_owned).collect();
        Profile { endpoints, server_name, ca_pem, certificate_pem, key_pem, file: None }
    }
}

impl Profile {
    /// This profile as a remote of another cluster.
    pub fn to_remote(&self, name: &Name) -> v1::Remote {
        let Profile { endpoints, server_name, ca_pem, certificate_pem, key_pem, .. } = self.clone();
        let name = name.to_string();
        let endpoints = endpoints.join(",");
        v1::Remote {
            name,
            endpoints,
            server_name,
            ca_pem,
            certificate_pem,
            key_pem,
            ..v1::Remote::default()
        }
    }
}

impl Client {
    /// The profile of this client, with its renewed certificates and its current endpoints.
    pub fn profile(&self) -> Profile {
        let certified = Profile::clone(&self.endpoints.credentials.profile());
        Profile { endpoints: self.endpoints(), ..certified }
    }

    /// Stores the profile of another cluster, with its private key, in this one. Returns the log index.
    ///
    /// # Errors
    ///
    /// [`Code::AlreadyExists`](crate::Code::AlreadyExists) if the name is taken, unless `replace` is set.
    pub async fn set_remote(
        &self,
        name: &Name,
        profile: &Profile,
        replace: bool,
    ) -> Result<Index, Failure> {
        // Fails if the profile is unusable.
        Client::connect(profile)?;
        let request = v1::SetRemoteRequest {
            remote: Some(profile.to_remote(name)),
            replace,
            ..Default::default()
        };
        Ok(self.call(request).await?.index)
    }

    /// The remotes by name, without keys and certificates.
    pub async fn list_remotes(&self) -> Result<Vec<v1::Remote>, Failure> {
        Ok(self.call(v1::ListRemotesRequest::default()).await?.remotes)
    }

    /// Starts a fetch or a mirror in the background, or changes the options of a running one. Returns the
    /// log index; [`replication`](Client::replication) shows the progress.
    pub async fn start_replication(
        &self,
        request: v1::StartReplicationRequest,
    ) -> Result<Index, Failure> {
        Ok(self.call(request).await?.index)
    }

    /// Promotes, fences, verifies or drops a replication. Returns the log index; a planned
    /// promotion and a verification continue in the background.
    pub async fn change_replication(
        &self,
        scope: &Scope,
        action: ReplicationAction,
    ) -> Result<Index, Failure> {
        let request = v1::ChangeReplicationRequest {
            scope: scope.to_string(),
            action: action.into(),
            ..Default::default()
        };
        Ok(self.call(request).await?.index)
    }

    /// The state of a mirror or copy.
    ///
    /// # Errors
    ///
    /// [`Code::ReplicationNotFound`](crate::Code::ReplicationNotFound) if the collection or
    /// namespace is neither a mirror nor a copy.
    pub async fn replication(&self, scope: &Scope) -> Result<v1::Replication, Failure> {
        let request = v1::ListReplicationsRequest { scope: scope.to_string(), consistency: None };
        self.call(request).await?.replications.pop().ok_or_else(|| missing("replication"))
    }

    /// Sends a collection or namespace of this cluster to a remote, and waits until it is published
    /// there. `progress` gets the receiver's state. The push pauses if the future is dropped, and
    /// the same call resumes it.
    pub async fn push(
        &self,
        mut request: v1::PushRequest,
        mut progress: impl FnMut(&v1::Replication),
    ) -> Result<v1::Replication, Failure> {
        let send = |choice: Choice, request| rpc::server_streaming(choice.channel, request);
        loop {
            let mut stream =
                self.call_within(Kind::Read, request.clone(), self.long_times(), send).await?;
            // If only the last response is lost, another call must not replace newer writes.
            request.replication.get_or_insert_default().overwrite = 0;
            while let Some(replication) = next_message(&mut stream).await? {
                if replication.state() == v1::ReplicationState::Copied {
                    return Ok(replication);
                }
                progress(&replication);
            }
        }
    }
}
