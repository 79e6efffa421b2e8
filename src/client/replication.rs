//! Remotes, and replication between clusters: fetch, push and mirrors.

use ratoon_api::types::{Failure, Index, Name, ReplicationAction, Scope};
use ratoon_api::v1;

use super::call::{Kind, missing};
use super::changes::next_message;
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
            is_suspended: false,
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
        Ok(self.write_in_session(request, rpc::replications::set_remote).await?.index)
    }

    /// Removes a remote that no running replication needs. Returns the log index.
    pub async fn drop_remote(&self, name: &Name) -> Result<Index, Failure> {
        let remote = Some(Profile::default().to_remote(name));
        let request = v1::SetRemoteRequest { remote, ..Default::default() };
        Ok(self.write_in_session(request, rpc::replications::set_remote).await?.index)
    }

    /// Lets a restored cluster call this remote again. Returns the log index.
    ///
    /// # Errors
    ///
    /// [`Code::RemoteNotFound`](crate::Code::RemoteNotFound) if there is no such remote.
    pub async fn resume_remote(&self, name: &Name) -> Result<Index, Failure> {
        let remote = Some(v1::Remote { name: name.to_string(), ..Default::default() });
        let request = v1::SetRemoteRequest { remote, resume: true, ..Default::default() };
        Ok(self.write_in_session(request, rpc::replications::set_remote).await?.index)
    }

    /// The remotes by name, without keys and certificates.
    pub async fn list_remotes(&self) -> Result<Vec<v1::Remote>, Failure> {
        let request = v1::ListRemotesRequest { consistency: Some(self.consistency.into()) };
        Ok(self.call(Kind::Read, request, rpc::replications::list_remotes).await?.remotes)
    }

    /// Starts a fetch or a mirror in the background, or changes the options of a running one. Returns the
    /// log index; [`replication`](Client::replication) shows the progress.
    pub async fn start_replication(
        &self,
        request: v1::StartReplicationRequest,
    ) -> Result<Index, Failure> {
        Ok(self.write_in_session(request, rpc::replications::start_replication).await?.index)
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
            session: None,
        };
        Ok(self.write_in_session(request, rpc::replications::change_replication).await?.index)
    }

    /// The state of a mirror or copy.
    ///
    /// # Errors
    ///
    /// [`Code::ReplicationNotFound`](crate::Code::ReplicationNotFound) if the collection or
    /// namespace is neither a mirror nor a copy.
    pub async fn replication(&self, scope: &Scope) -> Result<v1::Replication, Failure> {
        self.find_replications(scope.to_string()).await?.pop().ok_or_else(|| missing("replication"))
    }

    /// The mirrors and copies in all namespaces that this client may read.
    pub async fn list_replications(&self) -> Result<Vec<v1::Replication>, Failure> {
        self.find_replications(String::new()).await
    }

    async fn find_replications(&self, scope: String) -> Result<Vec<v1::Replication>, Failure> {
        let request =
            v1::ListReplicationsRequest { scope, consistency: Some(self.consistency.into()) };
        Ok(self.call(Kind::Read, request, rpc::replications::list_replications).await?.replications)
    }

    /// Starts a mirror in a remote to which this cluster pushes, or changes its options. Returns the log
    /// index; [`list_pushes`](Client::list_pushes) shows the progress.
    pub async fn start_push(&self, request: v1::StartPushRequest) -> Result<Index, Failure> {
        Ok(self.write_in_session(request, rpc::replications::start_push).await?.index)
    }

    /// Stops pushing to the mirror `scope` of a remote, or dismisses a failed push. Returns the log index.
    pub async fn drop_push(&self, remote: &str, scope: &Scope) -> Result<Index, Failure> {
        let request = v1::DropPushRequest {
            remote: remote.to_owned(),
            scope: scope.to_string(),
            session: None,
        };
        Ok(self.write_in_session(request, rpc::replications::drop_push).await?.index)
    }

    /// The mirrors to which this cluster pushes, and its unfinished or failed pushes. The list is empty
    /// without the grant `operate`.
    pub async fn list_pushes(&self) -> Result<Vec<v1::Replication>, Failure> {
        let request = v1::ListReplicationsRequest {
            scope: String::new(),
            consistency: Some(self.consistency.into()),
        };
        Ok(self.call(Kind::Read, request, rpc::replications::list_replications).await?.pushes)
    }

    /// The watches of the mirrors in other clusters that follow this one, the most lagging first.
    pub async fn list_remote_mirrors(&self) -> Result<Vec<v1::NamedWatch>, Failure> {
        let request = v1::ListReplicationsRequest {
            scope: String::new(),
            consistency: Some(self.consistency.into()),
        };
        let listed = self.call(Kind::Read, request, rpc::replications::list_replications).await?;
        Ok(listed.remote_mirrors)
    }

    /// Sends a collection or namespace of this cluster to a remote, and waits until it is published
    /// there. `progress` gets the receiver's state. The push pauses if the future is dropped, and
    /// the same call resumes it.
    pub async fn push(
        &self,
        mut request: v1::PushRequest,
        mut progress: impl FnMut(&v1::Replication),
    ) -> Result<v1::Replication, Failure> {
        loop {
            let mut stream =
                self.call_long(Kind::Read, request.clone(), rpc::replications::push).await?;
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
