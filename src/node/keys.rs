//! The cryptography for clients and for the certificate authority. `ratoon_core::admin` decides who is
//! accepted, and when a certificate is renewed.

use std::sync::Arc;
use std::time::Duration;

use ratoon_core::admin::{self, Credentials};
use ratoon_core::features::access;
use ratoon_model::proto::v1;
use ratoon_model::types::{Failure, Keyring, Name, RegisteredClient, SessionSequence, Validity};
use ratoon_net::{ApiCertificate, CertificateAuthority, ClientCertificate, PublicKey};

use super::Handle;

impl Handle {
    /// The enabled client that has the key of this certificate.
    pub async fn client(
        &self,
        certificate: &ClientCertificate,
    ) -> Result<(Arc<RegisteredClient>, Validity), Failure> {
        let shared = &self.shared;
        let ClientCertificate { name, key_hash, .. } = certificate;
        let validity =
            certificate.validity(&shared.live.register().keyring, shared.clock.now().unix);
        // The task that registers administrators logs a directory that cannot be read.
        let has_new = || shared.storage.data.new_certificates().is_ok_and(|new| !new.is_empty());
        let credentials = Credentials { name, key_hash, validity };
        Ok((admin::authenticate(&self.host(), credentials, has_new).await?, validity))
    }

    /// The enabled client with this name, and the secret that must have signed its S3 request.
    pub fn s3_client(&self, name: &Name) -> Result<Option<(RegisteredClient, String)>, Failure> {
        Ok(access::s3_client(&*self.state()?, &self.shared.live.register(), name)?)
    }

    /// Fails if the credential of a request has expired or was revoked, or if the request has lost
    /// a permission. It reads only memory. Call it after a request has waited.
    pub fn confirm_client(&self, client: &RegisteredClient) -> Result<(), Failure> {
        self.shared.live.register().confirm(client, self.now())
    }

    pub fn issue_client(&self, name: &Name, key: &PublicKey) -> Result<v1::Certificates, Failure> {
        let host = self.host();
        let authority = self.authority(&*admin::issuing_keyring(&host)?)?;
        Ok(authority.issue_client(name, key, admin::issuing_time(&host))?)
    }

    /// The certificate for the next connection to the API.
    pub fn api_certificate(&self) -> Result<ApiCertificate, Failure> {
        self.shared
            .api_certificate
            .current(&self.host(), |keyring, now| Ok(self.authority(keyring)?.issue_api(now)?))
    }

    pub async fn rotate_authority(
        &self,
        client: &RegisteredClient,
        session: Option<SessionSequence>,
        grace: Duration,
    ) -> Result<v1::RotateAuthorityResponse, Failure> {
        admin::rotate_authority(&self.host(), client, session, grace, |keyring, grace_ends_at| {
            Ok(self.authority(keyring)?.rotate(grace_ends_at)?.keyring().clone())
        })
        .await
    }

    pub(super) fn authority(&self, keyring: &Keyring) -> Result<CertificateAuthority, Failure> {
        Ok(CertificateAuthority::open(keyring, &self.shared.identity)?)
    }
}
