//! The certificate authority (CA) of a cluster. It issues the certificates of the API and of clients.
//! Nodes do not use it among themselves.
//!
//! The authority stores nothing: its certificate and its encrypted key are in the replicated keyring.

use std::time::UNIX_EPOCH;

use bytes::Bytes;
use ratoon_model::limits::CROSS_CERTIFICATES_MAX;
use ratoon_model::proto::internal::v1::{Authority, TakeOver};
use ratoon_model::proto::v1::Certificates;
use ratoon_model::types::{ClusterId, Issued, JoinKeys, Keyring, Name, NodeId, UnixTime};
use rcgen::{
    BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, KeyUsagePurpose, SanType,
};

use super::api_tls::ApiCertificate;
use super::certificate::{
    PrivateKey, PublicKey, Subject, certificate_pem, key_material, params, params_of,
};
use super::secrets::{
    decrypt_ca_key, decrypt_secret, encrypt_ca_key, encrypt_secret, encryption_key,
};
use super::{Identity, NetError};

pub struct CertificateAuthority {
    cluster: ClusterId,
    keyring: Keyring,
    secret: [u8; 32],
    key: PrivateKey,
}

impl CertificateAuthority {
    /// Creates the first authority of a cluster.
    pub fn create(first: &Identity) -> Result<Self, NetError> {
        CertificateAuthority::generate(first.cluster(), keyring_of(first)?)
    }

    /// Decrypts the authority of a keyring with the key of one of its nodes.
    pub fn open(keyring: &Keyring, identity: &Identity) -> Result<Self, NetError> {
        let cluster = identity.cluster();
        let own = keyring.node(identity.node()).ok_or(NetError::CaKeyUndecryptable)?;
        let secret = decrypt_secret(cluster, identity.key(), &own.encrypted_secret)?;
        CertificateAuthority::with_secret(cluster, keyring.clone(), secret)
    }

    fn with_secret(
        cluster: ClusterId,
        keyring: Keyring,
        secret: [u8; 32],
    ) -> Result<Self, NetError> {
        let key =
            PrivateKey::from_der(&decrypt_ca_key(cluster, &secret, &keyring.encrypted_ca_key)?)?;
        Ok(CertificateAuthority { cluster, keyring, secret, key })
    }

    /// Creates the authority for a cluster after a takeover (disaster recovery). It is a rotation
    /// of the old authority, for only the node `first`. Clients follow it as they follow any
    /// rotation, and then no longer trust the old nodes.
    pub fn succeed(
        old: &Authority,
        first: &Identity,
        take_over: TakeOver,
    ) -> Result<Self, NetError> {
        let secret = old.secret[..].try_into().map_err(|_| NetError::CaKeyUndecryptable)?;
        let keyring = old.keyring.clone().unwrap_or_default();
        let next = keyring.taken_over(keyring_of(first)?, take_over);
        CertificateAuthority::with_secret(first.cluster(), keyring, secret)?.hand_over_to(next)
    }

    /// Creates the successor of this authority, with a new key and a new cluster secret.
    pub fn rotate(&self, grace_ends_at: UnixTime) -> Result<Self, NetError> {
        self.hand_over_to(self.keyring.rotated(grace_ends_at))
    }

    /// Makes the authority of a rotated keyring, and signs it with this authority.
    fn hand_over_to(&self, keyring: Keyring) -> Result<Self, NetError> {
        let mut next = CertificateAuthority::generate(self.cluster, keyring)?;
        let cross = self.sign(&ca_params(self.cluster, &next.keyring), &next.key.public())?;
        next.keyring.cross_certificates.insert(0, cross.into());
        next.keyring.cross_certificates.truncate(CROSS_CERTIFICATES_MAX);
        Ok(next)
    }

    fn generate(cluster: ClusterId, mut keyring: Keyring) -> Result<Self, NetError> {
        let key = PrivateKey::generate()?;
        let secret = rand::random();
        keyring.ca_certificate = key.sign_own(&ca_params(cluster, &keyring))?.into();
        keyring.encrypted_ca_key = encrypt_ca_key(cluster, &secret, key.der())?.into();
        for node in &mut keyring.nodes {
            node.encrypted_secret = encrypt_secret(cluster, &node.encryption_key, &secret)?.into();
        }
        Ok(CertificateAuthority { cluster, keyring, secret, key })
    }

    pub fn keyring(&self) -> &Keyring {
        &self.keyring
    }

    pub fn secret(&self) -> [u8; 32] {
        self.secret
    }

    /// Encrypts the cluster secret for a joining node.
    pub fn join_keys(
        &self,
        sponsor: NodeId,
        key: &PublicKey,
        encryption_key: Bytes,
    ) -> Result<JoinKeys, NetError> {
        Ok(JoinKeys {
            sponsor: sponsor.0,
            rotations: self.keyring.rotations,
            key: key.hash().to_vec().into(),
            encrypted_secret: encrypt_secret(self.cluster, &encryption_key, &self.secret)?.into(),
            encryption_key,
        })
    }

    pub fn issue_client(
        &self,
        name: &Name,
        key: &PublicKey,
        now: UnixTime,
    ) -> Result<Certificates, NetError> {
        let mut params = params_of(&Subject::Client { cluster: self.cluster, name: name.clone() })?;
        let expires_at = self.set_expiry(&mut params, now);
        Ok(Certificates {
            certificate_pem: certificate_pem(&self.sign(&params, key)?),
            ca_pem: certificate_pem(&self.keyring.ca_certificate),
            expires_unix_ms: expires_at.as_millis(),
        })
    }

    /// Issues a certificate for the API of a node, with a new key.
    pub fn issue_api(&self, now: UnixTime) -> Result<ApiCertificate, NetError> {
        let key = PrivateKey::generate()?;
        let mut params = params("API");
        let name = self.cluster.server_name().try_into().map_err(key_material)?;
        params.subject_alt_names = vec![SanType::DnsName(name)];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        self.set_expiry(&mut params, now);
        let mut chain = vec![self.sign(&params, &key.public())?];
        chain.extend(self.keyring.cross_certificates.iter().map(|der| der.to_vec()));
        // Joining machines need the CA certificate. It comes last, because OpenSSL follows the
        // first issuer that fits.
        chain.push(self.keyring.ca_certificate.to_vec());
        ApiCertificate::new(&chain, &key)
    }

    /// Sets the expiry of a certificate, and returns it in Unix ms.
    fn set_expiry(&self, params: &mut CertificateParams, now: UnixTime) -> UnixTime {
        let Issued { expires_at, .. } = Issued::new(&self.keyring, now);
        params.not_after = (UNIX_EPOCH + expires_at.since(UnixTime::ZERO)).into();
        expires_at
    }

    fn sign(&self, params: &CertificateParams, key: &PublicKey) -> Result<Vec<u8>, NetError> {
        self.key.sign(&self.keyring.ca_certificate, params, key)
    }
}

fn keyring_of(only: &Identity) -> Result<Keyring, NetError> {
    let mut keyring = Keyring::of_node((only.node(), only.key().public().hash()));
    keyring.nodes[0].encryption_key = encryption_key(only.key())?.into();
    Ok(keyring)
}

fn ca_params(cluster: ClusterId, keyring: &Keyring) -> CertificateParams {
    let mut params = params(&format!("CA {} of {cluster}", keyring.rotations));
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}
