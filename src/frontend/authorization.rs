//! Finds the registered client of a connection, and checks that it may call a method.

use std::sync::Arc;

use futures::future::BoxFuture;

use super::listener::ConnectionInfo;
use super::methods::Access;
use ratoon_core::types::{ClusterId, Code, Failure, RegisteredClient};
use ratoon_net::{ClientCertificate, Validity};

pub(super) struct Authorization {
    pub cluster: ClusterId,
    pub find_client: FindClient,
    pub confirm_denial: ConfirmDenial,
}

/// A client, and the state of the certificate that it has presented.
type Found = (Arc<RegisteredClient>, Validity);

/// See `Handle::client`.
pub(super) type FindClient =
    Box<dyn Fn(&ClientCertificate) -> BoxFuture<'_, Result<Found, Failure>> + Send + Sync>;

/// See `Handle::confirm_denial`.
pub(super) type ConfirmDenial =
    Box<dyn Fn(&RegisteredClient) -> BoxFuture<'_, Result<(), Failure>> + Send + Sync>;

impl Authorization {
    /// Reads the certificate (DER) of a new connection.
    pub fn certificate(&self, der: Option<&[u8]>) -> Result<ClientCertificate, Failure> {
        let refused = |message: String| {
            Failure::new(Code::Unauthenticated, message)
                .hint("use a profile with a client certificate of this cluster")
        };
        let der = der.ok_or_else(|| refused("the call has no client certificate".to_owned()))?;
        ClientCertificate::parse(der, self.cluster).map_err(|error| refused(error.to_string()))
    }

    /// The client of a connection. None: the method is open to anyone.
    pub async fn client(
        &self,
        connection: &ConnectionInfo,
        access: Access,
    ) -> Result<Option<Found>, Failure> {
        if access == Access::Anyone {
            return Ok(None);
        }
        let (client, validity) = (self.find_client)(connection.certificate()?).await?;
        match access {
            // The response to a renewal must not advise another one.
            Access::RegisteredKey => Ok(Some((client, Validity::Valid))),
            _ if validity == Validity::Outdated => {
                let message = format!(
                    "the certificate of the client {} has expired, or is from an earlier authority",
                    client.name
                );
                Err(Failure::new(Code::CertificateOutdated, message))
            }
            _ => Ok(Some((client, validity))),
        }
    }

    /// Fails unless the grants of the client permit this access.
    pub async fn require(&self, client: &RegisteredClient, access: Access) -> Result<(), Failure> {
        let permitted = match access {
            Access::Anyone | Access::RegisteredKey | Access::Client => Ok(()),
            Access::Operator => client.require_operate(),
            Access::Administrator => client.require_admin(),
        };
        if permitted.is_err() {
            (self.confirm_denial)(client).await?;
        }
        permitted
    }
}
